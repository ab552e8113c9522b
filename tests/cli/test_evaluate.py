"""tokenmill evaluate: queries on results, from files and from runs."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.cli import app
from tokenmill.evaluation.results import summarise
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Sharding
from tokenmill.run_folder.reading import folders_of

NUM_ITEMS = 40
HELLASWAG = {
    "ind": 4,
    "activity_label": "Making tea",
    "ctx_a": "A kettle stands on the stove.",
    "ctx_b": "someone",
    "ctx": "A kettle stands on the stove. someone",
    "endings": ["pours the water.", "reads the kettle.", "sings to the stove.", "paints the tea."],
    "label": "0",
}


def choices(num_right: int) -> list[dict[str, Any]]:
    """Records of two choices; the first so many items are answered right."""
    return [
        {
            "kind": "choice",
            "task": "arc_easy",
            "id": f"{number:02d}",
            "digest": str(number),
            "prompt_version": "p",
            "prompt": f"Question {number}",
            "choices": [" a", " b"],
            "gold": 0,
            "also_right": [],
            "logprobs": [-1.0, -2.0] if number < num_right else [-2.0, -1.0],
            "greedy": [False, False],
            "num_characters": [1, 1],
            "num_bytes": [1, 1],
            "num_tokens": [1, 1],
            "dropped_tokens": 0,
        }
        for number in range(NUM_ITEMS)
    ]


def write_details(path: Path, name: str, num_right: int) -> str:
    header = {"kind": "header", "version": 1, **facts(name, 0)}
    header["model"]["digest"] = f"{name} that knows {num_right}"
    path.write_bytes(b"".join(map(storage.dump_json, [header, *choices(num_right)])))
    return str(path)


def facts(name: str, step: int) -> dict[str, Any]:
    model = {"name": name, "step": step, "digest": name, "consumed_tokens": step * 1000, "seq_len": 64}
    counting = {"arc_easy": "accuracy_per_character"}
    return {"code_version": "0", "config": {}, "tokenizer": {}, "model": model, "metrics": counting}


def write_results(path: Path, name: str, num_right: int, step: int = 0) -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(storage.dump_json(summarise(facts(name, step), choices(num_right))))
    return str(path)


def say(*words: str) -> tuple[int, str]:
    result = CliRunner().invoke(app, ["evaluate", *words])
    return result.exit_code, result.output


def test_compare_lists_items_that_only_one_of_two_models_gets_right(tmp_path: Path) -> None:
    first = write_details(tmp_path / "a.jsonl", "a", 20)
    second = write_details(tmp_path / "b.jsonl", "b", 23)
    assert say("compare", first, second, "--quiet") == (0, "arc_easy 20\narc_easy 21\narc_easy 22\n")
    code, text = say("compare", first, second)
    assert code == 0
    assert "correct for only one model: 0 items for the first, 3 for the second" in text


def test_leaderboard_ranks_models_and_rejects_duplicate_names(tmp_path: Path) -> None:
    weak, strong = write_results(tmp_path / "0.json", "x", 10), write_results(tmp_path / "1.json", "y", 35)
    page = tmp_path / "board.html"
    assert say("leaderboard", weak, f"best={strong}", "--quiet", "--page", str(page)) == (0, "best\nx\n")
    assert "best" in page.read_text()
    code, text = say("leaderboard", weak, weak)  # one file, one model
    assert code != 0
    assert "two models have the same name" in text


def test_signal_command_lists_benchmarks_with_enough_signal_to_noise(tmp_path: Path) -> None:
    """Of two data sets and two seeds, three steps each; the seeds differ by one item."""
    for data_set, gain in (("web", 0), ("books", 4)):
        for seed in (0, 1):
            for step in (1, 2, 3):
                path = tmp_path / data_set / str(seed) / f"{step}.json"
                write_results(path, f"step-{step}", 20 + 4 * step + gain + seed, step)
    named = [f"{name}={tmp_path / name}/*.json" for name in ("web/0", "web/1", "books/0", "books/1")]
    assert say("signal", *named, "--quiet") == (0, "arc_easy\n")
    code, text = say("signal", *named, "--json", "--set", "least_signal_to_noise=1000")
    assert code == 0
    found = json.loads(text)
    assert found["trusted"] == []
    [best, *_] = found["rows"]
    assert (best["task"], best["problems"]) == ("arc_easy", ["noisy"])


def test_tasks_command_prints_the_rendered_prompt_of_a_row(tmp_path: Path) -> None:
    rows = tmp_path / "hellaswag.jsonl"
    rows.write_text(json.dumps(HELLASWAG) + "\n")
    code, prompt = say("tasks", "--row", str(rows), "--quiet")
    assert code == 0
    assert prompt.strip() == "Making tea: A kettle stands on the stove. Someone"
    code, text = say("tasks", "hellaswag", "--row", str(rows), "--set", "formulation=letters")
    assert code == 0
    assert "B. reads the kettle." in text
    code, text = say("tasks", "--row", str(rows), "--number", "3")
    assert code != 0
    assert "the file has no such row" in text


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (("signal", "{folder}/none"), "no such file, folder or run"),
        (("leaderboard", "{folder}/other.json"), "this file does not contain evaluation results"),
        (("compare", "{folder}/other.json", "{folder}/other.json"), "this is not an evaluation details file"),
    ],
)
def test_result_queries_fail_with_an_explanation_for_inputs_without_results(
    tmp_path: Path, words: tuple[str, ...], problem: str
) -> None:
    (tmp_path / "other.json").write_text('{"a": 1}\n')
    code, text = say(*(word.format(folder=tmp_path) for word in words))
    assert code != 0
    assert problem in text


def test_leaderboard_prefixes_same_named_models_with_their_run_names(tmp_path: Path) -> None:
    for run, num_right in (("first", 10), ("second", 35)):
        (tmp_path / run).mkdir()
        write_results(tmp_path / run / "0.json", "step-5", num_right)
    runs = [str(tmp_path / run) for run in ("first", "second")]
    assert say("leaderboard", *runs, "--quiet") == (0, "second/step-5\nfirst/step-5\n")


@pytest.mark.not_quick
def test_leaderboard_compare_and_signal_handle_several_evaluation_jobs_in_one_run(tmp_path: Path) -> None:
    """Two trainings whose checkpoints have the same names, each evaluated by a job of its own."""

    # Make a run with two evaluation jobs, each with results of two steps.
    run = tmp_path / "ablation"
    jobs = [
        Job(name=name, entry="tokenmill.evaluation.runner.run", sharding=Sharding(mode="whole"))
        for name in ("web-0", "web-1")
    ]
    recipe = Recipe(name="ablation", inputs={}, jobs=tuple(jobs))
    write_run(recipe, str(run), lay_out(recipe, str(run)))
    for (job, folder), num_right in zip(folders_of(str(run)).items(), (10, 35), strict=True):
        for step in (1, 2):
            shown = Path(folder.at("progress"))
            write_results(shown / "results" / f"{step}.json", f"step-{step}", num_right + step, step)
            (shown / "details").mkdir(exist_ok=True)
            write_details(shown / "details" / f"{step}.jsonl", f"step-{step}", num_right + step)
        assert say("leaderboard", f"{run}/{job}", "--quiet") == (0, "step-2\nstep-1\n")
        assert say("leaderboard", folder.url, "--quiet") == (0, "step-2\nstep-1\n")

    # For the whole run, each model's name includes the run and the job.
    best = [
        "ablation/web-1/step-2",
        "ablation/web-1/step-1",
        "ablation/web-0/step-2",
        "ablation/web-0/step-1",
    ]
    assert say("leaderboard", str(run), "--quiet")[1].split() == best

    # `compare` takes those names. For the run alone, it asks for one of them.
    assert say("compare", *(str(tmp_path / name) for name in best[1::-1]), "--quiet") == (0, "arc_easy 36\n")
    code, text = say("compare", str(run), str(run))
    assert code != 0
    assert f"choose one model, as in {run}/web-1/step-2" in text.replace("\n", "")
    code, text = say("signal", str(run), "--json")
    assert code == 0
    assert json.loads(text)["rows"][0]["noise"] > 0  # two seeds of one data set


def test_leaderboard_skips_runs_that_have_no_evaluation_results(tmp_path: Path) -> None:
    empty = tmp_path / "empty"
    job = Job(name="say", entry="tokenmill.operations.gc.gc", sharding=Sharding(mode="whole"))
    recipe = Recipe(name="idle", inputs={}, jobs=(job,))
    write_run(recipe, str(empty), lay_out(recipe, str(empty)))
    weak = write_results(tmp_path / "0.json", "x", 10)
    code, text = say("leaderboard", str(empty), weak)
    assert code == 0
    assert f"left out because it has no results yet: {empty}" in text
    code, text = say("leaderboard", str(empty))
    assert code != 0
    assert "the run is not complete, and has no scores so far" in text


def test_compare_in_the_browser_suggests_the_evaluate_command_for_a_printed_comparison(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "tokenmill.cli.dashboard.server.serve_runs", lambda _, on_ready, **options: on_ready(8750)
    )
    for name in "ab":
        (tmp_path / name).mkdir()
    assert "tokenmill evaluate a b --tasks piqa" in CliRunner().invoke(app, ["compare", "a", "b"]).output
