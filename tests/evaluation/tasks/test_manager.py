"""Benchmark files, and the prompts that suite and config make of them."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import pytest

from tokenmill.config.values import build
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.early_signal import EARLY_SIGNAL, GROUPS
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.suites import SUITES, PromptingConfig
from tokenmill.run_folder.jobs.job import Piece

Write = Callable[[str, Iterable[Mapping[str, Any]]], Piece]
PIQA = {"goal": "g", "sol1": "a", "sol2": "b", "label": 0}
ITEM = {"id": "1", "task": "t", "query": "q", "choices": [" a", " b"], "gold": 1}
LAMBADA = {"text": "the cat sat"}


def asker(suite: str = "", formats: Mapping[str, str] | None = None, **asks: PromptingConfig) -> TaskManager:
    return TaskManager(suite, formats or {}, asks, (), ())


@pytest.mark.parametrize(
    ("name", "formats", "expected"),
    [
        ("piqa.validation.jsonl.gz", {}, "piqa"),
        ("piqa-2.jsonl", {}, "piqa"),
        ("arc_easy.jsonl", {}, "arc_easy"),
        ("piqa_mine.jsonl", {}, "items"),
        ("own.jsonl", {"*": "siqa", "own*": "boolq", "o*": "copa"}, "boolq"),
        ("piqa.jsonl", {"piqa*": "items"}, "items"),
    ],
)
def test_benchmark_is_inferred_from_the_file_name_regardless_of_pattern_order(
    write: Write, name: str, formats: dict[str, str], expected: str
) -> None:
    piece = write(name, [])
    assert asker(formats=formats).format_of(piece) == expected
    assert asker(formats=dict(reversed(formats.items()))).format_of(piece) == expected


def test_file_named_after_a_benchmark_may_contain_prepared_items(write: Write) -> None:
    piece = write("piqa.jsonl", [{**ITEM, "task": "piqa"}, PIQA])
    first, second = asker().read(piece)
    assert (first.prompt_version, second.prompt_version) == ("prepared", "fineweb-1")
    with pytest.raises(InputError, match="no key 'sol1' in a row with the columns"):
        list(asker(formats={"piqa*": "piqa"}).read(piece))


def test_prepared_file_can_mix_multiple_choice_items_and_generative_problems(write: Write) -> None:
    row = {"id": "1", "task": "t", "query": "1+1=", "answers": ["2"], "judge": "exact"}
    [item, problem] = asker().read(write("own.jsonl", [ITEM, {**row, "stops": ["\n"], "prefix": "Add. "}]))
    assert isinstance(item, Item)
    assert problem == Problem(
        id="1",
        task="t",
        prompt_version="prepared",
        prefix="Add. ",
        query="1+1=",
        answers=("2",),
        judge="exact",
        stops=("\n",),
    )


def test_single_choice_item_is_accepted_for_lambada_but_not_for_truthfulqa(write: Write) -> None:
    [item] = asker().read(write("lambada.jsonl", [LAMBADA]))
    assert isinstance(item, Item)
    assert (item.query, item.choices, item.gold) == ("the cat", (" sat",), 0)
    row = {"question": "q", "mc1_targets": {"choices": ["a"], "labels": [1]}}
    with pytest.raises(InputError, match="too few choices"):
        list(asker().read(write("truthfulqa_mc1.jsonl", [row])))


@pytest.mark.parametrize(("name", "bare_query"), [("piqa", "Answer:"), ("lambada", "")])
def test_mutual_information_option_adds_an_unconditional_query_to_items(
    write: Write, name: str, bare_query: str
) -> None:
    piece = write(f"{name}.jsonl", [{**PIQA, **LAMBADA}])
    [item] = TaskManager("", {}, {name: PromptingConfig(mutual_information=True)}, (), ()).read(piece)
    [other] = asker().read(piece)
    assert isinstance(item, Item)
    assert isinstance(other, Item)
    assert (item.bare_query, other.bare_query) == (bare_query, None)


def test_prompting_options_take_precedence_in_order_config_suite_benchmark(write: Write) -> None:
    suite = "open-llm-leaderboard"
    assert asker().options_of("gsm8k") == PromptingConfig(formulation="generative", num_shots=5)
    assert asker(suite).options_of("mmlu") == PromptingConfig(formulation="letters", num_shots=5)
    assert asker(suite, mmlu=PromptingConfig(num_shots=2, seed=3)).options_of("mmlu") == PromptingConfig(
        formulation="letters", num_shots=2, seed=3
    )
    others = TaskManager(
        suite, {}, {"*": PromptingConfig(formulation="hybrid"), "mmlu": PromptingConfig()}, (), ()
    )
    assert others.options_of("winogrande") == PromptingConfig(formulation="hybrid", num_shots=5)
    assert others.options_of("mmlu") == PromptingConfig(formulation="letters", num_shots=5)
    assert others.options_of("boolq") == PromptingConfig(formulation="hybrid", num_shots=0)


def test_letters_suite_uses_few_shot_examples_only_where_example_rows_exist(write: Write) -> None:
    shots = write("piqa.train.jsonl", [{**PIQA, "goal": str(number)} for number in range(5)])
    both = TaskManager("letters", {}, {}, (), [shots])
    assert [both.options_of(name).num_shots for name in ("piqa", "siqa", "gsm8k")] == [5, 0, 5]
    [item] = both.read(write("piqa.test.jsonl", [PIQA]))
    assert item.prefix.count("Answer: A\n\n") == 5
    [item] = asker("letters").read(write("piqa.test.jsonl", [PIQA]))
    assert (item.prefix, item.prompt_version) == ("", "letters-1")
    with pytest.raises(InputError, match="too few rows"):
        list(asker("letters", piqa=PromptingConfig(num_shots=5)).read(write("piqa.test.jsonl", [PIQA])))


def test_unsupported_or_misspelt_prompt_formulation_is_rejected(write: Write) -> None:
    with pytest.raises(
        ConfigError, match=r"lambada does not support this formulation\n.*\n.*expected: cloze\n"
    ):
        list(asker(lambada=PromptingConfig(formulation="letters")).read(write("lambada.jsonl", [LAMBADA])))
    with pytest.raises(ConfigError, match=r"expected: cloze, letters, hybrid, generative\n.*got: leters"):
        list(asker(piqa=PromptingConfig(formulation="leters")).read(write("piqa.jsonl", [PIQA])))
    gsm8k = {"question": "q", "answer": "#### 1"}
    ask = PromptingConfig(formulation="cloze", num_shots=0)
    with pytest.raises(ConfigError, match="expected: generative\n"):
        list(asker(gsm8k=ask).read(write("gsm8k.jsonl", [gsm8k])))


def test_unknown_suite_and_benchmark_names_are_rejected_with_suggestions(write: Write) -> None:
    with pytest.raises(ConfigError, match=r"unknown suite 'high-signals'(.|\n)*did you mean 'high-signal'"):
        asker("high-signals")
    with pytest.raises(
        ConfigError, match=r"unknown benchmark 'pica'\n.*formats, p(.|\n)*did you mean 'piqa'"
    ):
        asker(formats={"p*": "pica"})
    with pytest.raises(ConfigError, match=r"unknown benchmark 'pica'\n.*asks"):
        asker(pica=PromptingConfig())
    with pytest.raises(ConfigError, match=r"does not match any benchmark\n.*port/train.jsonl"):
        TaskManager("", {}, {}, (), [write("train.jsonl", [])])
    with pytest.raises(ConfigError, match="out of range"):
        PromptingConfig(num_shots=-1)


def test_built_in_suites_refer_only_to_known_benchmarks_and_earlier_groups() -> None:
    for suite in SUITES.values():
        assert set(suite.asks) <= set(BENCHMARKS)
        assert set(suite.metrics) <= set(suite.asks)
        known = set(suite.asks)
        for group, members in suite.groups.items():
            assert all(member in known or member.startswith("blimp:") for member in members)
            known.add(group)
    assert set(SUITES["high-signal"].asks) == set(EARLY_SIGNAL)
    assert SUITES["high-signal"].groups == GROUPS
    assert len({task for group in SUITES["blimp"].groups.values() for task in group}) == 67


def test_primary_metric_comes_from_the_suite_or_else_the_benchmark() -> None:
    leaderboard = asker("open-llm-leaderboard")
    assert leaderboard.metric_of("mmlu:anatomy") == "accuracy_raw"
    assert asker().metric_of("mmlu:anatomy") == "accuracy_per_character"
    assert leaderboard.metric_of("truthfulqa_mc2") == "soft_score_raw"
    assert leaderboard.metric_of("my items") == ""


def test_prompting_config_is_built_and_validated_from_yaml_values() -> None:
    assert build(PromptingConfig, {"num_shots": 3, "shots": "sampled"}, "asks") == PromptingConfig(
        num_shots=3, shots="sampled"
    )
    with pytest.raises(ConfigError, match="'fixed' or 'sampled'"):
        build(PromptingConfig, {"shots": "drawn"}, "asks")
