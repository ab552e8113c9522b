"""CORE: prompts, scored spans and the centered mean. tools.compare.core compares them with nanochat's."""

import dataclasses
import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from trained import TrainedModel, pieces_of

from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.analysis.tables import table_of
from tokenmill.evaluation.core_metric import core_groups, report_core
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.metrics import choice_scores, correct
from tokenmill.evaluation.runner import run
from tokenmill.evaluation.scoring import encode_span, score_items
from tokenmill.evaluation.tasks.core import CORE_METRIC, CORE_TASKS, Span
from tokenmill.evaluation.tasks.core_items import prompt_version
from tokenmill.evaluation.tasks.items import Item
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.suites import PromptingConfig
from tokenmill.inference.configs import EndpointConfig, EngineConfig
from tokenmill.inference.engine import Engine, load_engine
from tokenmill.inference.requests import ScoreRequest
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.reporting.telemetry import Report
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer

CHOICES = [{"query": f"q{n}", "choices": [f"a{n}", f"b{n}"], "gold": n % 2} for n in range(12)]
SCHEMAS = [{"context_options": ["the cat", "a dog"], "continuation": "sat", "gold": n} for n in range(2)]
TEXTS = [{"context": f" c{n} ", "continuation": f"x{n}"} for n in range(12)]
GPT2_XL = {
    "hellaswag_zeroshot": 0.502, "jeopardy": 0.092, "bigbench_qa_wikidata": 0.531, "arc_easy": 0.595,
    "arc_challenge": 0.299, "copa": 0.67, "commonsense_qa": 0.227, "piqa": 0.725, "openbook_qa": 0.346,
    "lambada_openai": 0.523, "hellaswag": 0.512, "winograd": 0.714286, "winogrande": 0.569,
    "bigbench_dyck_languages": 0.247, "agi_eval_lsat_ar": 0.273913, "bigbench_cs_algorithms": 0.417,
    "bigbench_operators": 0.157143, "bigbench_repeat_copy_logic": 0.09375, "squad": 0.309, "coqa": 0.28,
    "boolq": 0.619, "bigbench_language_identification": 0.25,
}  # fmt: skip
"""Accuracies in openai-community-gpt2-xl.csv of nanochat's eval_bundle, which gives a CORE of 0.256525."""


@pytest.fixture(scope="module")
def tokenizer(trained_model: TrainedModel) -> Tokenizer:
    return load_tokenizer(trained_model.tokenizer)


@pytest.fixture(scope="module")
def engine(trained_model: TrainedModel) -> Engine:
    return load_engine(trained_model.checkpoint, EngineConfig())


def write(path: Path, rows: Sequence[Mapping[str, Any]]) -> Piece:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    [piece] = pieces_of(path)
    return piece


def read(piece: Piece, suite: str = "core", **options: Any) -> list[Any]:
    asks = {"*": PromptingConfig(**options)} if options else {}
    return list(TaskManager(suite, {}, asks, (), ()).read(piece))


def item(span: Span, query: str, *choices: str, gold: int = 0) -> Item:
    return Item(id="0", task="t", prompt_version="p", query=query, choices=choices, gold=gold, span=span)


def published(**changes: Any) -> dict[str, dict[str, Any]]:
    return {
        name: {
            "num_items": task.num_rows,
            "prompt_version": prompt_version(task.num_shots),
            "metrics": {CORE_METRIC: {"value": GPT2_XL[name.removeprefix("core_")], "stderr": 0.01}},
            **(changes if name == "core_piqa" else {}),
        }
        for name, task in CORE_TASKS.items()
    }


def test_core_benchmark_prompts_match_nanochat(tmp_path: Path) -> None:
    """The texts are what nanochat's scorer renders for these rows."""
    choice = read(write(tmp_path / "piqa.jsonl", CHOICES), num_shots=2)[3]
    assert (choice.id, choice.prompt_version) == ("3", "nanochat-1 2-shot")
    assert choice.query + choice.choices[0] == "q1\nAnswer: b1\n\nq11\nAnswer: b11\n\nq4\nAnswer: a4"
    text = read(write(tmp_path / "bigbench_operators.jsonl", TEXTS), num_shots=2)[11]
    assert text.query + text.choices[0] == "c2 x2\n\nc8 x8\n\nc9 x9"
    schema = read(write(tmp_path / "winograd_wsc.jsonl", SCHEMAS), num_shots=1)[0]
    assert schema.query + schema.choices[1] == "a dog sat\n\na dog sat"


def test_core_benchmark_prompts_of_real_rows_match_their_pinned_digest(shared_data: Path) -> None:
    """tools.compare.core finds these equal to nanochat's; other prompts need another CORE_PROMPTS."""
    items = [one for piece in pieces_of(*sorted(shared_data.glob("eval/core/*"))) for one in read(piece)]
    digest = hashlib.sha256("".join(one.digest for one in items).encode()).hexdigest()
    assert (len(items), digest[:16]) == (3332, "60ee6a858d8c5b61")


def test_core_benchmark_item_is_never_its_own_few_shot_example(tmp_path: Path) -> None:
    for one in read(write(tmp_path / "core_boolq.jsonl", CHOICES[:11])):
        queries = [part.split("\n")[0] for part in one.query.split("\n\n")]
        assert sorted(queries) == sorted(row["query"] for row in CHOICES[:11])


def test_core_benchmark_items_do_not_depend_on_how_the_file_is_split(tmp_path: Path) -> None:
    whole = write(tmp_path / "core_piqa.jsonl", CHOICES)
    first, second = (read(dataclasses.replace(whole, **cut)) for cut in ({"end": 100}, {"start": 100}))
    assert 0 < len(first) < len(second)
    assert sorted(first + second, key=lambda one: int(one.id)) == read(whole)


def test_published_core_file_names_map_to_core_tasks_only_in_the_core_suite(tmp_path: Path) -> None:
    piece = write(tmp_path / "hellaswag.jsonl", CHOICES)
    assert [one.task for one in read(piece)] == ["core_hellaswag", "core_hellaswag_zeroshot"] * 12
    assert TaskManager("high-signal", {}, {}, (), ()).format_of(piece) == "hellaswag"
    other = write(tmp_path / "hellaswag.validation.jsonl", [])
    assert TaskManager("core", {}, {}, (), ()).format_of(other) == "hellaswag"


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        (CHOICES[:10], "too few rows"),
        ([*CHOICES, {"goal": "a"}], "commonsense_reasoning/piqa.jsonl"),
        ([*CHOICES, CHOICES[0] | {"gold": 2}], "not one of the choices"),
        ([*CHOICES, CHOICES[0] | {"gold": -1}], "not one of the choices"),
        ([*CHOICES, CHOICES[0] | {"gold": 1.0}], "does not have the format of the task"),
    ],
)
def test_invalid_core_benchmark_rows_are_rejected(
    tmp_path: Path, rows: list[dict[str, Any]], message: str
) -> None:
    with pytest.raises(InputError, match=message):
        read(write(tmp_path / "piqa.jsonl", rows))


def test_core_benchmark_rejects_letter_prompts_example_files_endpoints_and_chat(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    piece = write(tmp_path / "core_piqa.jsonl", CHOICES)
    with pytest.raises(ConfigError, match="formulation=letters"):
        read(piece, formulation="letters")
    with pytest.raises(ConfigError, match="no file of examples"):
        list(TaskManager("core", {}, {}, (), [piece]).read(piece))
    with pytest.raises(ConfigError, match="token ids of plain text"):
        EvaluateConfig(suite="core", endpoint=EndpointConfig(base_url="http://127.0.0.1:1", model="m"))
    with pytest.raises(ConfigError, match="as_chat=false"):
        run(EvaluateConfig(as_chat=True), trained_model.task(tmp_path / "job", items=(piece,)))


@pytest.mark.parametrize(
    ("span", "query", "choices", "scored"),
    [
        ("after_prefix", "the cat", (" sat on the mat", " sat on the log"), [" mat", " log"]),
        ("suffix", "", ("the cat sat on the mat", "the dog sat on the mat"), [" sat on the mat"] * 2),
        ("continuation", "the cat ", (" sat on",), ["  sat on"]),
    ],
)
def test_encode_span_selects_the_expected_tokens_to_score_for_each_choice(
    tokenizer: Tokenizer, span: Span, query: str, choices: tuple[str], scored: list[str]
) -> None:
    pairs = encode_span(tokenizer, query, choices, span)
    assert [tokenizer.decode(ids) for _, ids in pairs] == scored
    for (context, ids), choice in zip(pairs, choices, strict=True):
        assert context + ids == (tokenizer.end_id, *tokenizer.encode(query + choice))


def test_overlong_core_prompt_is_left_truncated_separately_for_each_choice(
    engine: Engine, tokenizer: Tokenizer
) -> None:
    long = item("after_prefix", "the cat sat on the mat " * 20, "a", "the dog sat")
    [record] = score_items(engine, tokenizer, [long])
    texts = [tuple(tokenizer.encode(long.query + choice)) for choice in long.choices]
    for ids, count, logprob in zip(texts, record["num_tokens"], record["logprobs"], strict=True):
        request = ScoreRequest(context=ids[-engine.seq_len : -count], continuations=(ids[-count:],))
        assert engine.loglikelihood([request])[0][0].logprob == pytest.approx(logprob, abs=1e-5)
    assert record["dropped_tokens"] == 1 + max(map(len, texts)) - engine.seq_len


@pytest.mark.parametrize("choices", [(" sat", " sat on"), (" sat on", " sat"), (" sat", " sat")])
def test_core_choice_with_no_scored_tokens_wins_only_if_it_is_listed_first(
    engine: Engine, tokenizer: Tokenizer, choices: tuple[str, ...]
) -> None:
    [record] = score_items(engine, tokenizer, [item("after_prefix", "the cat", *choices)])
    assert 0 in record["num_tokens"]
    assert correct(choice_scores(record), "per_token") == 1


def test_core_v1_reproduces_the_published_gpt2_xl_score() -> None:
    groups = core_groups(published())
    assert list(groups) == ["core_v2", "core_v1"]
    assert round(groups["core_v1"]["score"]["value"], 6) == 0.256525
    corrected = (0.227 - 0.403) / 0.597 + (0.273913 - 0.25) / 0.75 + 0 - (0.03375 + 0.092391 + 0.174917)
    assert round(groups["core_v2"]["score"]["value"] - corrected / 22, 6) == 0.256525
    assert groups["core_v2"]["baselines"] == "DCLM version 2"


def test_core_standard_errors_add_linearly_for_tasks_that_share_items() -> None:
    names = ("core_copa", "core_hellaswag", "core_hellaswag_zeroshot")
    score = core_groups({name: published()[name] for name in names})["centered_mean_v2"]["score"]
    assert score["stderr"] == pytest.approx(math.hypot(0.01 / 0.5, 0.02 / 0.75) / 3)


@pytest.mark.parametrize(
    ("tasks", "reason"),
    [
        ({name: entry for name, entry in published().items() if name != "core_piqa"}, "missing"),
        (published(num_items=100), "100 of 1838 items"),
        (published(prompt_version="nanochat-1"), "prompts nanochat-1"),
    ],
)
def test_incomplete_core_suite_is_reported_as_centered_mean_instead_of_core(
    tasks: dict[str, Any], reason: str
) -> None:
    groups = core_groups(tasks)
    assert list(groups) == ["centered_mean_v2", "centered_mean_v1"]
    assert groups["centered_mean_v2"]["incomplete"] == {"core_piqa": reason}


def test_core_report_table_starts_with_the_overall_score() -> None:
    report = Report()
    report_core(published(), report)
    report_core({"core_copa": published()["core_copa"]}, report)
    whole, partial = (table["rows"] for table in report.figures)
    assert whole[0][:3] == ["CORE", "0.2309 ± 0.0032", "0.2565 ± 0.0032"]
    assert (partial[0][0], partial[1][-1]) == ("mean, not CORE", "missing")


def test_core_evaluation_job_writes_task_scores_centered_mean_and_token_ids(
    trained_model: TrainedModel, tokenizer: Tokenizer, tmp_path: Path
) -> None:
    files = {"copa.jsonl": CHOICES, "winogrande.jsonl": SCHEMAS, "coqa.jsonl": TEXTS}
    items = tuple(write(tmp_path / name, rows) for name, rows in files.items())
    task = trained_model.task(tmp_path / "job", items=items)
    run(EvaluateConfig(suite="core"), task)
    details, results = (Path(task.job_url, str(output["path"])).read_text() for output in task.outputs)
    found = json.loads(results)
    assert {entry["metric"] for entry in found["tasks"].values()} == {CORE_METRIC}
    assert found["groups"]["centered_mean_v1"]["members"] == ["core_copa", "core_coqa", "core_winogrande"]
    header, *records = map(json.loads, details.splitlines())
    assert not header["metrics"].keys() & CORE_TASKS.keys()  # older runs resume under their headers
    assert table_of(header, records, tokenizer)["choice_ids"].to_pylist() == [one["ids"] for one in records]
