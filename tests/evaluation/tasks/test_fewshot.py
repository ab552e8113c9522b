"""Selection of few-shot examples."""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import pytest

from tokenmill.errors import InputError
from tokenmill.evaluation.tasks.fewshot import shuffle_indices
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.suites import PromptingConfig
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import Piece

Write = Callable[[str, Iterable[Mapping[str, Any]]], Piece]
SAMPLED = PromptingConfig(num_shots=3, shots="sampled", seed=7)


def piqa(*names: str) -> list[dict[str, Any]]:
    return [{"id": name, "goal": name, "sol1": "yes", "sol2": "no", "label": 0} for name in names]


def read(piece: Piece, shots: Piece, ask: PromptingConfig) -> list[Item | Problem]:
    return list(TaskManager("", {"*": "piqa"}, {"piqa": ask}, (), [shots]).read(piece))


def test_few_shot_shuffle_is_a_permutation_that_depends_on_its_key() -> None:
    orders = {tuple(shuffle_indices(9, f"key {number}")) for number in range(50)}
    assert all(sorted(order) == list(range(9)) for order in orders)
    assert len(orders) == 50


def test_few_shot_shuffle_order_equals_its_pinned_value() -> None:
    """Another order would give other prompts to every sampled evaluation that was ever run."""
    rows = list(range(8))
    for place in range(8):  # the shuffle with all rows in memory
        number = int(hashlib.sha256(f"0 piqa 17 {place}".encode()).hexdigest()[:16], 16)
        other = place + number % (8 - place)
        rows[place], rows[other] = rows[other], rows[place]
    assert list(shuffle_indices(8, "0 piqa 17")) == rows == [5, 4, 0, 7, 6, 1, 2, 3]


def test_few_shot_rows_are_sampled_uniformly() -> None:
    counts = Counter(next(shuffle_indices(5, f"{number}")) for number in range(5000))
    pairs = Counter(tuple(shuffle_indices(4, f"{number}"))[2:] for number in range(6000))
    assert all(abs(count - 1000) < 4 * (5000 * 0.2 * 0.8) ** 0.5 for count in counts.values())
    assert len(pairs) == 12
    assert all(abs(count - 500) < 4 * (6000 / 12 * 11 / 12) ** 0.5 for count in pairs.values())


def test_fixed_few_shot_examples_are_the_first_rows_and_shared_by_all_items(write: Write) -> None:
    shots = write("shots.jsonl", piqa("a", "b", "c"))
    first, second = read(write("items.jsonl", piqa("x", "y")), shots, PromptingConfig(num_shots=2))
    assert first.prefix == second.prefix == "Question: a\nAnswer: yes\n\nQuestion: b\nAnswer: yes\n\n"
    assert (first.query, second.query) == ("Question: x\nAnswer:", "Question: y\nAnswer:")
    assert first.prompt_version == "fineweb-1 2-shot"


def test_sampled_few_shot_examples_vary_by_item_and_seed(write: Write) -> None:
    shots = write("shots.jsonl", piqa(*"abcdefghij"))
    items = read(write("items.jsonl", piqa(*map(str, range(20)))), shots, SAMPLED)
    assert {item.prefix for item in items} == {""}
    assert all(item.query.count("\n\n") == 3 for item in items)
    assert all(item.query.endswith(f"\n\nQuestion: {item.id}\nAnswer:") for item in items)
    assert len({item.query.rpartition("\n\n")[0] for item in items}) > 15
    assert items[0].prompt_version == "fineweb-1 3-shot sampled 7"
    other = read(
        write("items.jsonl", piqa("0")), shots, PromptingConfig(num_shots=3, shots="sampled", seed=8)
    )
    assert other[0].query != items[0].query


@pytest.mark.parametrize("ask", [SAMPLED, PromptingConfig(num_shots=3)])
def test_few_shot_prompts_do_not_depend_on_sharding(write: Write, ask: PromptingConfig) -> None:
    shots = write("shots.jsonl", piqa(*"abcdefghij"))
    whole = write("items.jsonl", piqa(*map(str, range(12))))
    expected = read(whole, shots, ask)
    for cut in range(1, whole.end, 37):
        parts = [
            Piece(**{**vars(whole), "end": cut}),
            Piece(**{**vars(whole), "start": cut}),
        ]
        found = [item for part in reversed(parts) for item in read(part, shots, ask)]
        assert sorted(found, key=lambda item: int(item.id)) == expected


@pytest.mark.parametrize("shots", ["fixed", "sampled"])
def test_item_is_never_used_as_its_own_few_shot_example(write: Write, shots: Any) -> None:
    piece = write("rows.jsonl", piqa("a", "b", "c", "d"))
    for num in (3, 4):
        for item in read(piece, piece, PromptingConfig(num_shots=num, shots=shots)):
            goals = [part.split()[1] for part in (item.prefix + item.query).split("\n\n")]
            assert sorted(goals) == ["a", "b", "c", "d"]
            assert goals[-1] == item.id


def test_too_few_few_shot_rows_error_states_expected_and_actual_count(write: Write) -> None:
    piece = write("items.jsonl", piqa("x"))
    with pytest.raises(InputError, match=r"examples of piqa\n.*expected: 3 or more\n.*got: 2"):
        read(piece, write("shots.jsonl", piqa("a", "b")), PromptingConfig(num_shots=3))
    with pytest.raises(InputError, match="got: 0"):
        list(TaskManager("", {"*": "piqa"}, {"piqa": PromptingConfig(num_shots=3)}, (), ()).read(piece))


def test_few_shot_examples_come_from_the_same_subtask_as_the_item(write: Write) -> None:
    rows = [
        {"subject": subject, "question": f"{subject}{number}", "choices": ["1", "2"], "answer": 1}
        for number in range(3)
        for subject in ("law", "art")
    ]
    asker = TaskManager(
        "", {"*": "mmlu"}, {"mmlu": PromptingConfig(num_shots=2)}, (), [write("dev.jsonl", rows[:4])]
    )
    first, second = asker.read(write("test.jsonl", rows[4:]))
    assert first.prefix == (
        "The following are questions about law.\nQuestion: law0\nAnswer: 2\n\nQuestion: law1\nAnswer: 2\n\n"
    )
    assert first.query == "Question: law2\nAnswer:"
    assert "law" not in second.prefix


def test_invalid_few_shot_row_is_reported_with_its_position(write: Write, tmp_path: Path) -> None:
    piece = write("items.jsonl", piqa("x"))
    with pytest.raises(InputError, match=r"examples of piqa, row 1 \(counted from 0\)\n.*no key 'sol2'"):
        read(
            piece,
            write("shots.jsonl", [*piqa("a"), {"goal": "b", "sol1": "b"}]),
            PromptingConfig(num_shots=2),
        )
    shots = write("shots.jsonl", piqa("a"))
    (tmp_path / "shots.jsonl").write_text('{"goal"\n')
    with pytest.raises(InputError, match=r"shots.jsonl at text byte 0"):
        read(piece, shots, PromptingConfig(num_shots=1))


@pytest.mark.parametrize(("rows", "num_examples"), [("abc", 2), ("abcd", 3)])
def test_prompt_that_lacks_an_example_because_the_item_is_one_gets_a_warning(
    write: Write, caplog: pytest.LogCaptureFixture, rows: str, num_examples: int
) -> None:
    warn_once.cache_clear()
    shots = write("piqa.train.jsonl", piqa(*rows))
    [item] = read(write("piqa.jsonl", piqa("a")), shots, PromptingConfig(num_shots=3))
    assert item.prefix.count("Question:") == num_examples
    assert ("has only 2 of 3 few-shot examples" in caplog.text) == (num_examples < 3)
