"""The recipe ``batch`` samples, judges and keeps answers, here those of a served model."""

import csv
import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import served

import tokenmill
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.rows import find_whole_piece
from tokenmill.errors import ConfigError, InputError, JobError
from tokenmill.evaluation.selection.config import SampleSelectionConfig
from tokenmill.evaluation.selection.kept_rows import build_kept_row, choose_samples
from tokenmill.inference.batch.samples import SampledAnswer, SampledRow
from tokenmill.operations.report_sections.files import build_text_warnings
from tokenmill.operations.report_sections.samples import build_sample_figures
from tokenmill.tokens.chat.row_formats import PublishedRow, RowError

ROWS = [{"id": "same", "question": "Pick a digit.", "answer": str(n), "score": "mine"} for n in (1, 2, 3, 77)]


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[served.Server]:
    """A server that answers with a digit from 1 to 3, which the request's seed decides."""

    def chat(asked: dict[str, Any]) -> dict[str, Any]:
        message = {"role": "assistant", "content": f"It is {random.Random(asked['seed']).randint(1, 3)}."}
        return {"choices": [{"message": message, "finish_reason": "stop"}]}

    monkeypatch.setattr(served, "chat", chat)
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    with served.serving() as running:
        yield running


def run_batch(server: served.Server, run_dir: str = "run", **options: Any) -> None:
    defaults = {"model": "me/mine", "endpoint": server.url, "data": "rows.jsonl", "samples": 8}
    tokenmill.run("batch", run_dir, executor="local", quiet=True, **defaults | options)


def read_csv(path: str) -> list[dict[str, str]]:
    with open(path, newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file))


@pytest.mark.not_quick
def test_each_sample_has_a_seed_and_a_scored_row_whatever_the_ids_and_the_sharding(server):
    run_batch(server, judge="number", output="all.csv")
    assert len({request["seed"] for request in server.received}) == 32
    assert {(request["model"], request["temperature"]) for request in server.received} == {("me/mine", 0.6)}
    rows = read_csv("all.csv")
    assert list(rows[0]) == [*ROWS[0], "model_answer", "sample", "model_score"]
    expected = [(row["answer"], "mine", str(sample)) for row in ROWS for sample in range(8)]
    assert [(row["answer"], row["score"], row["sample"]) for row in rows] == expected
    for row in rows:
        assert float(row["model_score"]) == (row["model_answer"] == f"It is {row['answer']}.")

    small_shards = {f"jobs.{job}.sharding.target_bytes": 100 for job in ("answer", "score")}
    run_batch(server, "sharded", judge="number", output="sharded.csv", overrides=small_shards)
    assert len(tokenmill.open_run("sharded").outputs("answer", "samples")) > 1
    assert read_csv("sharded.csv") == rows


@pytest.mark.not_quick
def test_best_answers_and_pairs_reuse_the_samples_and_are_rows_for_fine_tuning(server):
    def closeness(prompts, completions, answer, **columns):
        assert set(prompts) == {"Now: Pick a digit."}
        return [-abs(int(text[-2]) - int(right)) for text, right in zip(completions, answer, strict=True)]

    options = {"prompt": "Now: {text}", "system": "Be brief.", "keep_old_inputs": True}
    run_batch(server, judge="number", keep="best", output="best.jsonl", **options)
    start = {"id": "same", "system": "Be brief.", "prompt": "Now: Pick a digit."}
    best = list(map(json.loads, Path("best.jsonl").read_text().splitlines()))
    assert best == [
        {**start, "completion": f"It is {n}.", "score": 1.0} for n in (1, 2, 3)
    ]  # 77 is never right

    run_batch(server, judge=closeness, keep="pairs", min_score=-5, **options)
    assert len(server.received) == 32
    pieces = map(find_whole_piece, tokenmill.open_run("run").outputs("score", "documents"))
    pairs = [row for _, row in read_chat_rows(list(pieces), ReaderConfig(), {}, Account())]
    assert [pair["chosen"] for pair in pairs] == [row["completion"] for row in best]
    scores = {"score_chosen": 0, "score_rejected": -2}
    assert pairs[0] == {**start, "chosen": "It is 1.", "rejected": "It is 3.", **scores}

    tokenmill.resume("run", output="pairs.csv", quiet=True)
    assert len(read_csv("pairs.csv")) == 3


@pytest.mark.not_quick
def test_checker_refuses_rows_without_right_answers_until_their_column_is_named(server):
    Path("rows.jsonl").write_text('{"question": "Pick a digit.", "gold": 2}\n')
    with pytest.raises(InputError, match="--completion-column NAME"):
        run_batch(server, judge="number")
    assert not server.received
    run_batch(server, judge="number", completion_column="gold", keep="best", output="best.csv")
    assert [row["completion"] for row in read_csv("best.csv")] == ["It is 2."]
    assert len(server.received) == 8


@pytest.mark.not_quick
def test_later_rows_without_right_answers_fail_the_judge_and_an_empty_result_has_its_columns(server):
    Path("rows.csv").write_text("question,answer\nPick a digit.,77\nPick another.,\n")
    options = {"data": "rows.csv", "judge": "number", "keep": "best", "output": "best.csv"}
    with pytest.raises(JobError, match="samples are kept"):
        run_batch(server, **options)
    run_batch(server, **options, overrides={"jobs.score.tolerance.broken_share": 1})
    assert Path("best.csv").read_text(encoding="utf-8-sig").split() == ["id,prompt,completion,score"]
    assert len(server.received) == 16


def test_warning_counts_samples_if_a_row_has_several():
    warnings = build_text_warnings("answer", {"batch/samples": 8, "batch/rows_cut": 3})
    assert "cut off in 3 samples" in str(warnings)


@pytest.mark.not_quick
def test_function_gets_the_cells_of_a_csv_file_as_texts_and_resume_finds_the_key_file(server, monkeypatch):
    def has_texts(completions, answer, **columns):
        return [float(right == "2") for right in answer]

    Path("rows.csv").write_text("question,answer\nPick a digit.,2\n")
    Path("key").write_text("a-made-up-key")
    Path("key").chmod(0o600)
    run_batch(server, data="rows.csv", samples=2, judge=has_texts, api_key_file="key", output="all.csv")
    Path("other").mkdir()
    monkeypatch.chdir("other")
    tokenmill.resume("../run", samples=3, quiet=True)
    assert [row["score"] for row in read_csv("../all.csv")] == ["1.0"] * 3
    assert server.headers[-1]["Authorization"] == "Bearer a-made-up-key"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"temperature": 0}, "would be equal"),
        ({"keep": "best"}, "need a judge"),
        ({"judge": "number", "keep": "pairs", "samples": 1}, "several samples"),
        ({"judge": "number", "min_score": 1}, "has no effect"),
        ({"output": "answers.doc"}, "cannot be written"),
        ({"output": "rows.jsonl"}, "would be lost"),
    ],
)
def test_contradictory_options_are_refused_before_any_request(server, options, message):
    with pytest.raises((ConfigError, InputError), match=message):
        run_batch(server, **options)
    assert not server.received


def build_row(*answers: SampledAnswer, prompt: str = "Why?") -> SampledRow:
    return SampledRow(
        document=Document("a", prompt),
        prompt=prompt,
        system="",
        chat_template_kwargs={},
        answers=answers,
        is_table_row=False,
        column_names={},
    )


def test_selection_skips_failed_samples_prefers_finished_ones_and_makes_no_pair_of_a_tie():
    row = build_row(
        SampledAnswer(failure={"reason": "empty", "error": ""}),
        SampledAnswer(text="a", finish_reason="length"),
        SampledAnswer(text="b", finish_reason="stop"),
        SampledAnswer(text="c", finish_reason="stop"),
    )
    config = SampleSelectionConfig(judge="exact", select="pairs")
    assert choose_samples(row, [None, 1, 1, 0], config) == [2, 3]
    with pytest.raises(RowError, match="equal_scores"):
        choose_samples(row, [None, 1, 1, 1], config)


def test_answer_that_was_cut_off_is_the_best_only_on_request():
    cut = SampledAnswer(text="a", finish_reason="length")
    row = build_row(cut, SampledAnswer(text="b", finish_reason="stop"))
    config = SampleSelectionConfig(judge="exact", select="best")
    assert choose_samples(row, [2, 1], config) == [1]
    with pytest.raises(RowError, match="cut_off"):
        choose_samples(build_row(cut), [1], config)
    config = SampleSelectionConfig(judge="exact", select="best", keep_cut_off=True)
    assert choose_samples(row, [2, 1], config) == [0]


def test_kept_row_has_its_reasoning_and_a_prompt_that_looks_like_a_conversation_stays_one_message():
    prompt = "Human: Hi.\n\nAssistant: Hello."
    kept = build_kept_row(build_row(SampledAnswer(text="4", reasoning="2 + 2"), prompt=prompt), [1], [0])
    source = PublishedRow(kept.metadata)
    assert source.prompt() == [{"role": "user", "content": prompt}]
    assert source.content("completion") == [
        {"role": "assistant", "content": "4", "reasoning_content": "2 + 2"}
    ]


@pytest.mark.parametrize(
    ("options", "scores", "reason"),
    [
        ({"select": "best"}, [1, 0, 0], "cut_off"),
        ({"select": "best"}, [0, 0, 0], "no_right_answer"),
        ({"select": "best", "min_score": 1}, [1, 0, 0], "cut_off"),
        ({"select": "pairs", "min_score": 0}, [1, 0, 0], "cut_off"),
    ],
)
def test_prompt_is_left_out_as_cut_off_if_only_an_answer_that_was_cut_off_scores(options, scores, reason):
    finished = [SampledAnswer(text=text, finish_reason="stop") for text in "bc"]
    row = build_row(SampledAnswer(text="a", finish_reason="length"), *finished)
    with pytest.raises(RowError, match=reason):
        choose_samples(row, scores, SampleSelectionConfig(judge="exact", **options))


def test_pairs_whose_rejected_answer_was_cut_off_are_counted_in_a_warning():
    counters = {f"sample_scores/{name}": 2 for name in ("prompts", "samples", "rejected_cut_off")}
    figures = build_sample_figures("score", {**counters, "judge/documents_out": 5})
    assert "The rejected answer was cut off in 2 of 5 pairs" in str(figures)
