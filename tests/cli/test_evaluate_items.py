"""``evaluate --output-items``, ``evaluate --answers``, and the wrong answers in ``inspect``."""

import json
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill.api.evaluation_items import check_items_file, write_items_file
from tokenmill.cli import app
from tokenmill.data.flat_tables.writing import FORMATS
from tokenmill.errors import ConfigError, IdentityError, InputError

pandas = pytest.importorskip("pandas")

pytestmark = pytest.mark.not_quick

ROWS = pandas.DataFrame(
    {
        "id": range(100, 112),
        "prompt": [f"=What is {number} + 1?" for number in range(12)],
        "answer": [str(number + 1) for number in range(12)],
        "topic": ["apples", "pears", "plums"] * 4,
        "metric": ["007"] * 12,
        # A column of this name would be read as the right answer, if it were not hidden.
        "response": [str(number + 1 + number % 2) for number in range(12)],
        "wordy": [f"It is {number + 1}" for number in range(11)] + [None],
    }
)
ANSWERS = ["--answers", "short=response", "--answers", "wordy"]


def invoke(*arguments):
    return CliRunner().invoke(app, [str(argument) for argument in arguments])


def evaluate(*models, **options):
    return tokenmill.evaluate(*models, executor="local", quiet=True, **options)


def inspect(*arguments):
    result = invoke("inspect", *arguments, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def assert_means_are_the_scores(evaluation):
    items = pandas.DataFrame(evaluation.items())
    scores = {(row["benchmark"], row["metric"], row["model"]): row["value"] for row in evaluation.rows}
    for (task, metric), group in items.groupby(["task", "metric"]):
        for model in {row["model"] for row in evaluation.rows}:
            assert group[f"{model}_score"].mean() == pytest.approx(scores[task, metric, model])
    return items


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ROWS.to_csv("sums.csv", index=False)


@pytest.fixture(scope="module")
def scored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("scored")
    ROWS.to_csv(folder / "sums.csv", index=False)
    answers = {"short": "response", "wordy": "wordy"}
    return evaluate(tasks=folder / "sums.csv", answers=answers, run_dir=folder / "scores")


def test_evaluating_stored_answers_gives_scores_differences_and_warns_of_empty_answers(scored):
    items = assert_means_are_the_scores(scored)
    assert list(items["short_score"]) == list((ROWS["response"] == ROWS["answer"]).astype(float))
    assert scored.differences[0]["difference"] == -0.5
    [warning] = scored.warnings
    assert "wordy, sums: 1 of 12 stored answers are empty or missing" in warning
    assert "sums.csv/11" in warning


@pytest.mark.parametrize("ending", FORMATS)
def test_items_file_in_each_format_is_readable_by_pandas_and_has_the_source_columns(scored, ending):
    path = f"items.{ending}"
    write_items_file(scored.run_dir, path)
    texts = {"answer": str, "short_answer": str, "source_metric": str}
    if ending in ("csv", "tsv"):
        items = pandas.read_csv(path, sep="," if ending == "csv" else "\t", dtype=texts)
    elif ending == "xlsx":
        items = pandas.read_excel(path, dtype=texts)
    elif ending == "parquet":
        items = pandas.read_parquet(path)
    else:
        items = pandas.read_json(path, lines=True, dtype=texts)
    of_models = ["short_answer", "short_score", "wordy_answer", "wordy_score"]
    first = ["task", "item", "row", "question", "answer", "metric"]
    assert list(items) == [*first, *of_models, "id", "topic", "source_metric"]
    assert list(items["row"]) == list(ROWS.index)
    apostrophe = "'" if ending in ("csv", "tsv") else ""
    assert list(items["question"]) == list(apostrophe + ROWS["prompt"])
    for name, source in {"id": "id", "source_metric": "metric", "short_answer": "response"}.items():
        assert list(items[name]) == list(ROWS[source])
    check_items_file(scored.run_dir, path, [])
    write_items_file(scored.run_dir, path)  # the same command replaces it


def test_items_file_edited_by_the_user_is_never_overwritten(scored):
    write_items_file(scored.run_dir, "new/items.csv")
    check_items_file(f"{scored.run_dir}-beside", "new/items.csv", [])
    pandas.read_csv("new/items.csv").assign(human_score=1).to_csv("new/items.csv", index=False)
    with pytest.raises(InputError, match="data that would be lost"):
        check_items_file(scored.run_dir, "new/items.csv", [])
    with pytest.raises(InputError, match="data that would be lost"):
        write_items_file(scored.run_dir, "new/items.csv")
    assert "human_score" in pandas.read_csv("new/items.csv")


def test_scores_file_is_written_even_if_writing_the_items_file_fails(monkeypatch):
    monkeypatch.setattr(
        "tokenmill.api.evaluation_items.write_rows", mock.Mock(side_effect=InputError("full"))
    )
    files = ["--output", "scores.csv", "--output-items", "items.csv"]
    result = invoke("evaluate", "--tasks", "sums.csv", *ANSWERS, *files, "--executor", "local")
    assert result.exit_code == 1
    assert Path("scores.csv").exists()


def test_an_evaluation_keeps_its_items_and_page_after_a_later_one():
    first = evaluate(tasks=ROWS[:2], answers="response")
    page = Path(first.page).read_text()
    second = evaluate(tasks=ROWS[2:], answers="response")
    assert first.run_dir == second.run_dir
    assert "<h1>rows</h1>" in page
    assert [row["id"] for row in first.items() + second.items()] == list(ROWS["id"])
    assert Path(first.page).read_text() == page != Path(second.page).read_text()
    assert invoke("gc", first.run_dir, "--superseded").exit_code == 0
    with pytest.raises(IdentityError, match="deleted"):
        first.items()


def test_stored_answers_alone_get_no_warning_of_unused_columns(caplog):
    evaluate(tasks="sums.csv", answers="response")
    assert "not shown" not in caplog.text


def test_gc_removes_only_stored_in_memory_tables_that_no_run_reads():
    def evaluate_rows(rows):
        evaluate(tasks=rows, answers="response", run_dir="scores")
        return set(Path("scores/objects").iterdir())

    [shared] = evaluate_rows(ROWS[:1])
    evaluate(tasks=next(shared.glob("*.parquet")), answers="response", run_dir="beside")
    [unread] = evaluate_rows(ROWS[:2]) - {shared}
    objects = evaluate_rows(ROWS)
    assert unread.name in invoke("gc", "scores", "--superseded", "--dry-run").stdout
    assert invoke("gc", "scores").exit_code == 0
    assert set(Path("scores/objects").iterdir()) == objects
    assert invoke("gc", "scores", "--superseded").exit_code == 0
    assert set(Path("scores/objects").iterdir()) == objects - {unread}


@pytest.mark.parametrize("right", [int, float])
def test_stored_int_and_float_answers_match_an_equal_expected_number(right):
    rows = [{"prompt": f"Say {n}", "answer": right(n), "whole": n, "real": float(n)} for n in range(3)]
    items = evaluate(tasks={"numbers": rows}, answers=["whole", "real"]).items()
    assert [(item["whole_score"], item["real_score"]) for item in items] == [(1, 1)] * 3


def test_stored_number_is_formatted_like_the_expected_answer_of_its_row():
    rows = [{"prompt": f"Say {answer}", "answer": answer, "stored": 1} for answer in ("1", "1.0")]
    items = evaluate(tasks={"numbers": rows}, answers="stored").items()
    assert [item["stored_score"] for item in items] == [1, 1]


def test_repeated_evaluate_writes_output_files_without_rescoring_and_items_can_be_rejudged():
    command = ["evaluate", "--tasks", "sums.csv", *ANSWERS, "--run-dir", "scores", "--executor", "local"]
    assert "tokenmill inspect scores" in invoke(*command).stdout
    details = {path: path.stat().st_mtime_ns for path in Path("scores").rglob("details/**/*.jsonl")}
    result = invoke(*command, "--output", "scores.csv", "--output-items", "items.parquet")
    assert result.exit_code == 0, result.output
    assert details
    assert details == {path: path.stat().st_mtime_ns for path in Path("scores").rglob("details/**/*.jsonl")}
    assert list(pandas.read_csv("scores.csv"))[:2] == ["benchmark", "model"]
    again = evaluate(tasks="items.parquet", answers={"wordy": "wordy_answer"}, judge="number")
    assert again.rows[0]["value"] == 11 / 12


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"output_items": "items.txt"}, "this format cannot be written"),
        ({"output_items": "sums.csv"}, "also one of the evaluation's tasks"),
        ({"output_items": "other.csv"}, "data that would be lost"),
        ({"output_items": "other.csv/items.csv"}, "not a folder that you can write to"),
        ({"answers": "respons"}, "no column matches 'respons', so the stored answers"),
        ({"answers": ["a=wordy", "a=response"]}, "the same name"),
        ({"answers": "a="}, "a name or a column is empty"),
        ({"tasks": ["sums.csv", "piqa"]}, "these tasks are published benchmarks"),
        ({"tasks": "other.csv"}, "read as documents"),
        ({"samples": 4}, "no effect on stored answers"),
    ],
)
def test_evaluate_rejects_invalid_options_before_creating_the_run_folder(options, message):
    Path("other.csv").write_text("text,label,wordy\nHello,a,b\n")
    with pytest.raises((ConfigError, InputError), match=message):
        evaluate(**{"tasks": "sums.csv", "answers": "wordy", "run_dir": "scores", **options})
    assert not Path("scores").exists()


def test_several_answer_columns_count_as_samples_for_pass_at_k_in_a_yaml_task():
    Path("plus.yaml").write_text(
        'kind: generative\nname: plus\nquery: "{{ a }} + 1 ="\nanswers: ["{{ b }}"]\n'
    )
    Path("plus.csv").write_text("a,b,try_1,try_2\n1,2,2,3\n2,3,3,3\n")
    evaluation = evaluate(tasks="plus.yaml", answers="mine=try_*", shards=2)
    items = assert_means_are_the_scores(evaluation)
    assert items[["mine_answer_1", "mine_answer_2", "mine_score", "a"]].to_numpy().tolist() == [
        ["2", "3", 0.5, 1],
        ["3", "3", 1.0, 2],
    ]
    assert {row["metric"]: row["value"] for row in evaluation.rows}["pass_at_2"] == 1


def test_model_and_stored_answers_are_compared_item_by_item_on_multiple_choice(trained_model):
    choices = ["sat", "on the mat", "why"]
    rows = {"question": ["the cat"] * 4, "choices": [choices] * 4, "answer": [0, 1, 2, 0]}
    pandas.DataFrame(rows | {"gpt": ["Sat.", "The answer is B", "A", "none"]}).to_parquet("pets.parquet")
    models = {"tiny": Path(trained_model.checkpoint[0].url).parent}
    tokenizer = Path(trained_model.tokenizer[0].url).parent
    options = {"tasks": "pets.parquet", "tokenizer": tokenizer, "run_dir": "scores"}
    evaluate(models, **options)
    details = list(Path("scores").rglob("evaluate-tiny*/**/details/**/*.jsonl"))
    evaluation = evaluate(models, answers="gpt", **options)
    assert details
    assert details == list(Path("scores").rglob("evaluate-tiny*/**/details/**/*.jsonl"))
    items = assert_means_are_the_scores(evaluation)
    assert list(items["gpt_score"]) == [1, 1, 0, 0]
    assert list(items["tiny_score"]) == list((items["tiny_answer"] == items["answer"]).astype(float))
    assert list(items["question"]) == rows["question"]
    assert evaluation.differences[0]["difference"] == pytest.approx(0.5 - items["tiny_score"].mean())


def test_inspect_shows_the_worst_items_first_and_filters_by_model_task_and_text(scored):
    shown = inspect(scored.run_dir, "--limit", 7)
    assert [item["row"] for item in shown["items"]] == [1, 3, 5, 7, 9, 11, 0]
    assert shown["models"] == {"short": {"wrong": 6, "scored": 12}, "wordy": {"wrong": 12, "scored": 12}}
    found = inspect(scored.run_dir, "--model", "short", "--task", "sums", "--search", "pears")
    assert sorted(item["row"] for item in found["items"]) == [1, 7]
    assert list(found["items"][0]["models"]) == ["short"]
    lines = invoke("inspect", scored.run_dir, "--limit", 1).stdout.splitlines()
    assert [line.split() for line in lines[2:4]] == [["right", "answer", "2"], ["short", "(wrong)", "3"]]
    assert "unknown model 'shirt'" in invoke("inspect", scored.run_dir, "--model", "shirt").stderr
    assert "unknown task 'sum'" in invoke("inspect", scored.run_dir, "--task", "sum").stderr


def test_items_keep_their_answers_when_the_source_file_changes_or_is_deleted(capsys):
    evaluation = evaluate(tasks="sums.csv", answers="response")
    ROWS.replace({"answer": {"1": "one"}}).to_csv("sums.csv", index=False)
    assert [row["row"] for row in evaluation.items()][:2] == [None, 1]
    assert "missing for 1 item" in capsys.readouterr().err
    Path("sums.csv").unlink()
    assert [row["response_answer"] for row in evaluation.items()] == list(ROWS["response"])
    assert "its other columns are missing" in capsys.readouterr().err


def test_evaluating_stored_answers_does_not_import_torch(monkeypatch):
    Path("blocked").mkdir()
    Path("blocked/torch.py").write_text("raise ImportError('torch is imported')")
    monkeypatch.setenv("PYTHONPATH", str(Path("blocked").resolve()), prepend=os.pathsep)
    command = ["evaluate", "--tasks", "sums.csv", *ANSWERS, "--output-items", "items.csv"]
    subprocess.run([sys.executable, "-m", "tokenmill.cli", *command, "--executor", "local"], check=True)
    assert len(pandas.read_csv("items.csv")) == len(ROWS)
