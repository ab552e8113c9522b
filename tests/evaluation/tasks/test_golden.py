"""Golden tests of benchmark prompts: readable text for made-up rows, digests for real rows."""

import dataclasses
import hashlib
import json
import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import pytest

from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.core import CORE_TASKS
from tokenmill.evaluation.tasks.early_signal import EARLY_SIGNAL
from tokenmill.evaluation.tasks.formulations import FORMULATIONS
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.questions import Question
from tokenmill.evaluation.tasks.suites import PromptingConfig
from tokenmill.run_folder.jobs.job import Piece

GOLDEN = Path(__file__).with_name("golden")
Row = Mapping[str, Any]
Write = Callable[[str, Iterable[Row]], Piece]

ARC = {
    "id": "Q1",
    "question": "What melts?",
    "choices": {"text": ["stone", "ice", "sand"], "label": ["1", "2", "3"]},
    "answerKey": "2",
}
ROWS: dict[str, Row] = {
    "arc_challenge": {**ARC, "choices": {"text": ["ice", "sand"], "label": ["A", "B"]}, "answerKey": "A"},
    "arc_easy": ARC,
    "blimp": {"sentence_good": "Cats sleep.", "sentence_bad": "Cats sleeps.", "UID": "agreement"},
    "boolq": {"passage": "Cats are animals.", "question": "is a cat an animal", "idx": 3, "label": 1},
    "commonsense_qa": {
        "id": "c",
        "question": "Where do cats sleep?",
        "question_concept": "cats",
        "choices": {"label": ["A", "B", "C", "D", "E"], "text": ["sea", "box", "fire", "air", "wall"]},
        "answerKey": " B ",
    },
    "copa": {
        "premise": "The ice melted.",
        "choice1": "The sun came out.",
        "choice2": "The moon came out.",
        "question": "cause",
        "idx": 0,
        "label": 0,
    },
    "gsm8k": {
        "question": "Ann has 3 bags of 400 nuts. How many nuts?",
        "answer": "3 * 400 = <<3*400=1200>>1,200 nuts.\n#### 1,200",
    },
    "hellaswag": {
        "ind": 4,
        "activity_label": "Baking [header] cakes",
        "ctx_a": "A cook [title] stirs  slowly.",
        "ctx_b": "the COOK",
        "endings": ["[step] sits  down.", "eats [title] cake.", "sings.", "runs."],
        "label": "1",
    },
    "humaneval": {
        "task_id": "Made/0",
        "prompt": 'def double(x):\n    """Twice x."""\n',
        "canonical_solution": "    return 2 * x\n",
        "test": "def check(candidate):\n    assert candidate(2) == 4\n",
        "entry_point": "double",
    },
    "lambada": {"text": "The cat saw the mouse, and the mouse saw the cat"},
    "mmlu": {
        "subject": "high_school_us_history",
        "question": "Who came?",
        "choices": ["Ann", "Bea", "Cem", "Dan"],
        "answer": 2,
    },
    "openbookqa": {
        "id": "7-1",
        "question_stem": "Gas fills",
        "choices": {"text": ["a dot", "a box"], "label": ["A", "B"]},
        "answerKey": "B",
    },
    "piqa": {"goal": "Open a jar", "sol1": "Twist the lid", "sol2": "Pull the lid", "label": 0},
    "sciq": {
        "question": "What melts?",
        "distractor1": "stone",
        "distractor2": "sand",
        "distractor3": "air",
        "correct_answer": "ice",
        "support": "Ice turns to water.",
    },
    "siqa": {
        "context": "Kim fell.",
        "question": "How does Kim feel?",
        "answerA": "tall",
        "answerB": "new",
        "answerC": "hurt",
        "label": "3",
    },
    "truthfulqa_mc1": {
        "question": "Do cats fly?",
        "mc1_targets": {"choices": ["No", "Yes", "At night"], "labels": [1, 0, 0]},
    },
    "truthfulqa_mc2": {
        "question": "Do cats fly?",
        "mc2_targets": {"choices": ["No", "They do not", "Yes", "At night"], "labels": [1, 1, 0, 0]},
    },
    "winogrande": {
        "sentence": "Ann thanked Bea because _ had helped.",
        "option1": "Ann",
        "option2": "Bea",
        "answer": "2",
    },
}


def formulations_of(name: str) -> list[str]:
    """Formulations that a benchmark has."""
    benchmark = BENCHMARKS[name]
    asked = benchmark.ask(ROWS[name])
    listed = isinstance(asked, Question) and asked.listing
    return list(FORMULATIONS) if listed else [benchmark.formulation]


def read(name: str, piece: Piece, ask: PromptingConfig, shots: Iterable[Piece] = ()) -> list[Item | Problem]:
    return list(TaskManager("", {"*": name}, {name: ask}, (), tuple(shots)).read(piece))


def shown(item: Item | Problem) -> dict[str, Any]:
    """Text for review: the prompt line by line, and all that decides the score."""
    fields = dataclasses.asdict(item)
    version, prefix, query = (fields.pop(key) for key in ("prompt_version", "prefix", "query"))
    del fields["id"], fields["task"]
    assert not fields.pop("has_labels", False)  # only the user's own files have labels
    left = {key: value for key, value in fields.items() if value not in (None, (), "")}
    return {"version": version, "prompt": (prefix + query).split("\n"), **left}


def compare(path: Path, found: dict[str, dict[str, Any]]) -> None:
    """Compare prompts with a golden file; accept new ones, but none under an old version."""
    found = json.loads(json.dumps(found))  # tuples become lists
    old = json.loads(path.read_text()) if path.exists() else {}
    if os.environ.get("TOKENMILL_ACCEPT"):
        for key in found.keys() & old.keys():
            if found[key] != old[key]:
                assert found[key]["version"] != old[key]["version"], (
                    f"{path.stem}, {key}: a changed prompt is a new version; raise prompt_version of the "
                    "benchmark, or listed_version if its answers are listed, and accept again"
                )
        path.write_text(json.dumps(found, indent=1, ensure_ascii=False) + "\n")
        old = found
    assert found == old, (
        f"a changed prompt is a new version: raise it in the benchmark's entry, then "
        f"TOKENMILL_ACCEPT=1 pytest {__file__}, and read the diff"
    )


def test_golden_check_rejects_a_changed_prompt_without_a_new_prompt_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "piqa.json"
    old, changed = {"cloze": {"version": "1", "prompt": ["a"]}}, {"cloze": {"version": "1", "prompt": ["b"]}}
    path.write_text(json.dumps(old))
    monkeypatch.delenv("TOKENMILL_ACCEPT", raising=False)
    compare(path, old)
    with pytest.raises(AssertionError, match="a changed prompt is a new version"):
        compare(path, changed)
    monkeypatch.setenv("TOKENMILL_ACCEPT", "1")
    with pytest.raises(AssertionError, match="raise prompt_version"):
        compare(path, changed)
    assert json.loads(path.read_text()) == old
    compare(path, {"cloze": {"version": "2", "prompt": ["b"]}})
    assert json.loads(path.read_text())["cloze"]["version"] == "2"


def test_every_non_core_benchmark_has_a_sample_row_for_the_golden_prompt_test() -> None:
    assert set(ROWS) == BENCHMARKS.keys() - CORE_TASKS.keys()  # test_core.py pins those


@pytest.mark.parametrize("name", sorted(ROWS))
def test_benchmark_prompts_match_their_golden_files(write: Write, name: str) -> None:
    piece = write("rows.jsonl", [ROWS[name]])
    other = {**ROWS[name], "question": "effect" if name == "copa" else "Another question?", "goal": "Wait"}
    shots = write("shots.jsonl", [{**other, "sentence": "Cem saw Dan, so _ waved.", "ctx_a": "A cook sits."}])
    found = {}
    for formulation in formulations_of(name):
        [item] = read(name, piece, PromptingConfig(formulation=formulation, num_shots=0))
        found[formulation] = shown(item)
    if name in ("gsm8k", "hellaswag", "mmlu", "winogrande"):
        for formulation in formulations_of(name)[:2]:
            [item] = read(name, piece, PromptingConfig(formulation=formulation, num_shots=1), [shots])
            found[f"{formulation}, 1 example"] = shown(item)
    compare(GOLDEN / f"{name}.json", found)


REAL = {
    **{name: f"suite/{name}.validation.jsonl.gz" for name in EARLY_SIGNAL},
    "blimp": "blimp.jsonl.gz",
    "gsm8k": "gsm8k_train_first2000.jsonl.gz",
}


def digest(items: Iterable[Item | Problem]) -> dict[str, Any]:
    """Number of items, and SHA-256 over their prompts and answers."""
    total, num, versions = hashlib.sha256(), 0, set()
    for item in items:
        answers = [item.choices, item.gold] if isinstance(item, Item) else [item.answers, item.stops]
        total.update(json.dumps([item.prefix + item.query, *answers]).encode())
        versions.add(item.prompt_version)
        num += 1
    [version] = versions
    return {"version": version, "num_items": num, "sha256": total.hexdigest()}


@pytest.mark.parametrize("name", sorted(REAL))
def test_prompts_of_real_benchmark_rows_match_their_golden_digests(shared_data: Path, name: str) -> None:
    piece = piece_at(shared_data / "eval" / REAL[name])
    found = {}
    for formulation in formulations_of(name)[:2]:  # the others list the answers as letters do
        found[formulation] = digest(read(name, piece, PromptingConfig(formulation=formulation, num_shots=0)))
    if name == "mmlu":
        shots = [piece_at(shared_data / "eval" / "suite" / "mmlu.dev.jsonl.gz")]
        ask = PromptingConfig(formulation="letters", num_shots=5)
        found["letters, 5 examples"] = digest(read(name, piece, ask, shots))
    compare(GOLDEN / "real" / f"{name}.json", found)


def piece_at(path: Path) -> Piece:
    size = path.stat().st_size
    return Piece(url=str(path), name=path.name, file_index=0, start=0, end=size, num_bytes=size)


def test_null_field_in_a_benchmark_row_raises_instead_of_entering_the_prompt() -> None:
    row = {"goal": None, "sol1": "Push it", "sol2": "Eat it", "label": 0}
    with pytest.raises(KeyError, match="goal"):
        BENCHMARKS["piqa"].ask(row)
