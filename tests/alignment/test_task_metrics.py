"""Metrics of --eval-data and --tasks at each validation, and their use to select the best step."""

import json
import shlex
import sys
from pathlib import Path

import pytest
import torch
from alignment_ranks import masters
from tools.lib.alignment_jobs import WORDS, metrics_of, run_job, run_task, task_of, write_model, write_rows
from tools.lib.ranks import pool, succeeded
from typer.testing import CliRunner

from tokenmill.alignment.task_metrics import measuring
from tokenmill.alignment.task_metrics.tasks import find_selected, read_tasks
from tokenmill.alignment.updater import Updater
from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.operations.results import TASKS_TITLE
from tokenmill.recipes import load_recipe
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import TaskStopped
from tokenmill.training.parallel_config import ParallelConfig

LABELS = ("river", "stone", "light")
ACCURACY = "evaluation/valid/exact_match"
MACRO_F1 = "evaluation/valid/macro_f1"
TRAINING = {"num_steps": 24, "batch_size": 8, "learning_rate": 0.01, "heldout_every_steps": 6}
TRAINING |= {"heldout_points": 0, "check_general_ability": False, "dtype": "float64"}
JUDGE = """
def begins_alike(completions, completion, **_):
    return [float(reply[:1] == label[:1]) for reply, label in zip(completions, completion)]
"""


def make_rows(numbers):
    """Rows whose label follows from one word; the labels are not equally common."""
    return [{"prompt": f"say {WORDS[n % 7]} {n}", "completion": LABELS[n % 7 % 3]} for n in numbers]


def tokenmill(command, exit_code=0):
    done = CliRunner().invoke(app, shlex.split(command))
    assert done.exit_code == exit_code, done.output
    return done.output


def read_curves(records):
    """Step -> the metrics of its tasks."""
    by_step = {0: records[0]["before"]} | {record["step"]: record for record in records}
    curves = {
        step: {name: value for name, value in record.items() if name.startswith("evaluation/")}
        for step, record in by_step.items()
    }
    return {step: values for step, values in curves.items() if values}


def read_run_curves(job):
    [path] = Path(f"run/latest/{job}/metrics").iterdir()
    lines = path.read_text().splitlines()
    return read_curves([json.loads(line) for line in lines])


@pytest.fixture
def project(tmp_path, monkeypatch):
    """The flags of a short training, in a folder with a model, rows and a judge."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.path", list(sys.path))
    write_model(tmp_path)
    write_rows(tmp_path / "train.jsonl", make_rows(range(70)))
    write_rows(tmp_path / "valid.jsonl", make_rows(range(100, 121)))
    write_rows(tmp_path / "test.jsonl", make_rows(range(200, 214)))
    return (
        "--model model --tokenizer tokenizer.json --data train.jsonl --chat-template plain --lr 0.01 "
        "--batch-size 8 --steps 18 --eval-steps 6 --run-dir run --executor local"
    )


@pytest.fixture(scope="module")
def labelled(tmp_path_factory):
    """The inputs of a training job, and its option task_metrics."""
    folder = tmp_path_factory.mktemp("labelled")
    model = write_model(folder)
    rows = write_rows(folder / "train.jsonl", make_rows(range(70)))
    valid = write_rows(folder / "valid.jsonl", make_rows(range(100, 121)))
    config = {"chat_template": "plain", "heldout_share": 0.0}
    inputs = model | run_job("prepare", config, folder / "examples", rows=rows, heldout_rows=valid, **model)
    return inputs, {"task_metrics": [{"items": [valid[0].url], "is_eval_data": True}]}


def evaluate(model, flags, folder):
    """Return the metrics that tokenmill evaluate gives, by their names in a training."""
    tokenmill(f"evaluate {model} {flags} --run-dir {folder} --executor local")
    [path] = Path(folder).glob("latest/results-*/results/*.json")
    tasks = json.loads(path.read_text())["tasks"]
    return {
        f"evaluation/{task}/{name}": metric["value"]
        for task, entry in tasks.items()
        for name, metric in entry["metrics"].items()
    }


@pytest.mark.slow_except("sft")
@pytest.mark.parametrize(
    ("recipe", "flags", "scoring"),
    [
        ("sft", "--system 'say paper' --lora --lr-scheduler constant", ""),
        ("sft", "", "--judge validation_judge.py:begins_alike"),
        ("dpo", "--sft-weight 1", ""),
    ],
    ids=["sft", "judge", "dpo"],
)
def test_validation_metrics_during_training_equal_tokenmill_evaluate_on_the_checkpoint(
    recipe, flags, scoring, project
):
    # Write a judge, preference pairs for DPO, and a multiple-choice task.
    Path("validation_judge.py").write_text(JUDGE)
    if recipe == "dpo":
        for name, numbers in {"train": range(70), "valid": range(100, 121)}.items():
            pairs = [{**row, "chosen": row.pop("completion"), "rejected": "no"} for row in make_rows(numbers)]
            write_rows(Path(f"{name}.jsonl"), [{**pair, "completion": None} for pair in pairs])
    pets = [
        {"task": "pets", "id": str(n), "query": f"say {word}", "choices": [" yes", " stone"], "gold": n % 2}
        for n, word in enumerate(WORDS)
    ]
    write_rows(Path("pets.jsonl"), pets)

    # Train. Every validation measures the validation file and both tasks.
    tasks = "--tasks test.jsonl,pets.jsonl"
    output = tokenmill(
        f"run {recipe} {project} {flags} {scoring} --eval-data valid.jsonl {tasks} --keep-steps 6 --details"
    )
    curves = read_run_curves(recipe)
    assert list(curves) == [0, 6, 12, 18]
    main = "reward" if scoring else "exact_match"
    assert {f"evaluation/{task}/{main}" for task in ("valid", "test")} < curves[0].keys()
    assert "evaluation/pets/accuracy_per_character" in curves[0]
    assert curves[18][f"evaluation/valid/{main}"] > curves[0][f"evaluation/valid/{main}"]

    # `tokenmill evaluate` gives exactly the same values for the kept checkpoints.
    for step in (6, 18):
        scores = evaluate(f"run@{step}", f"{tasks},valid.jsonl {scoring}", f"scores-{step}")
        assert curves[step] == {name: scores[name] for name in curves[step]}

    # The output and the report show the scores, and the output suggests the evaluate command.
    assert f"Scores at the validations of {recipe}" in output
    assert ("SFT with LoRA" in output) == ("--lora" in flags)
    assert "tokenmill evaluate run --tasks" in output
    assert f"valid: {main}" in Path("run/report.html").read_text()


@pytest.mark.slow
def test_resumed_training_keeps_metric_curves_and_can_change_the_keep_best_metric(project):
    tokenmill(f"run sft {project} --eval-data valid.jsonl --tasks test.jsonl --keep-best macro_f1")
    first = read_run_curves("sft")
    assert "macro_f1 of valid" in " ".join(tokenmill("resume run --steps 24").split())
    longer = read_run_curves("sft")
    assert list(longer) == [0, 6, 12, 18, 24]
    assert longer[12] == first[12]
    output = tokenmill("resume run --steps 30 --keep-best test/exact_match")
    assert "exact_match of test" in " ".join(output.split())
    assert read_run_curves("sft")[12] == first[12]


def test_validation_task_metrics_are_logged_to_tensorboard(project):
    reader = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    tokenmill(f"run sft {project} --eval-data valid.jsonl --report-to tensorboard")
    [path] = Path("run").rglob("events.out.tfevents.*")
    events = reader.EventAccumulator(str(path)).Reload()
    for name in (ACCURACY, MACRO_F1):
        sent = {event.step: event.value for event in events.Scalars(name)}
        assert sent == pytest.approx({step: values[name] for step, values in read_run_curves("sft").items()})


def find_training(*overrides):
    given = ["inputs.model=model", "inputs.tokenizer=tokenizer.json", "inputs.conversations=train.jsonl"]
    recipe = load_recipe("sft", [*given, "jobs.examples.config.chat_template=plain", *overrides])
    return lay_out(recipe, str(Path("run").absolute()))["sft"]


@pytest.mark.usefixtures("project")
def test_validation_task_affects_job_identity_only_if_it_selects_the_best_step():
    tasks = "benchmarks.tasks=[test.jsonl]"
    selecting = "jobs.sft.config.keep_best=macro_f1"
    measured = find_training(tasks, "jobs.sft.config.metric_items=5")
    assert measured.job.config["task_metrics"]
    assert measured.identity == find_training().identity
    before = find_training(tasks, selecting).identity
    write_rows(Path("test.jsonl"), make_rows(range(300, 314)))
    assert find_training(tasks, selecting).identity != before
    with pytest.raises(ConfigError, match="no task is measured"):
        find_training(selecting)


@pytest.mark.slow
def test_new_tasks_or_an_edited_judge_do_not_rerun_finished_training(project):
    tokenmill(f"run sft {project}")
    for code in (JUDGE, JUDGE + "# edited\n"):
        Path("edited_judge.py").write_text(code)
        sys.modules.pop("edited_judge", None)
        tokenmill(f"run sft {project} --tasks test.jsonl --judge edited_judge.py:begins_alike")
    assert len(list(Path("run/jobs").glob("sft-*"))) == 1
    assert len(list(Path("run/jobs").glob("evaluate-after-*"))) == 2


@pytest.mark.slow_except("full")
@pytest.mark.parametrize("options", [{}, {"lora": {"rank": 4, "dropout": 0.1}}], ids=["full", "lora"])
def test_task_metrics_do_not_change_weights_and_are_the_same_after_resume(
    options, labelled, tmp_path, monkeypatch
):
    inputs, tasks = labelled
    config = TRAINING | options
    plain = run_job("sft", config, tmp_path / "plain", **inputs)
    whole = run_job("sft", config | tasks, tmp_path / "whole", **inputs)
    weights = [open_pieces(outputs["checkpoint"]).tensors() for outputs in (plain, whole)]
    torch.testing.assert_close(*weights, rtol=0, atol=0)

    steps = []
    update = Updater.update
    monkeypatch.setattr(Updater, "update", lambda *given: steps.append(given[1]) or update(*given))
    task = task_of(tmp_path / "stopped", inputs)
    task.stop_requested = lambda: len(steps) == 14
    with pytest.raises(TaskStopped):
        run_task("sft", config | tasks, task)
    resumed = run_task("sft", config | tasks, task_of(tmp_path / "stopped", inputs, "b"))
    assert read_curves(metrics_of(resumed)) == read_curves(metrics_of(whole))


def test_task_metrics_with_short_reply_limit_equal_those_of_full_replies(labelled, tmp_path, monkeypatch):
    inputs, tasks = labelled
    config = TRAINING | tasks | {"num_steps": 6, "heldout_every_steps": 2}
    short = run_job("sft", config, tmp_path / "short", **inputs)
    monkeypatch.setattr(measuring, "_MIN_REPLY_TOKENS", 256)
    whole = run_job("sft", config, tmp_path / "whole", **inputs)
    assert read_curves(metrics_of(short)) == read_curves(metrics_of(whole))


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"lora": {"rank": 4}}], ids=["full", "lora"])
@pytest.mark.parametrize("layout", [{}, {"sharding": "parameters"}, {"tp": 2}, {"pp": 2}, {"cp": 2}])
def test_task_metrics_are_the_same_on_one_and_two_ranks(layout, options, labelled, tmp_path):
    inputs, tasks = labelled
    config = TRAINING | tasks | options | {"keep_best": "macro_f1", "num_steps": 12}
    alone = run_job("sft", config, tmp_path / "alone", **inputs)
    mesh = ParallelConfig(**layout).mesh(2)
    config |= {"parallel": layout}
    ranks = succeeded(pool(2).run(masters, "sft", config, tmp_path / "two", inputs, mesh=mesh))
    assert read_curves(metrics_of(ranks[0][1])) == read_curves(metrics_of(alone))


@pytest.mark.parametrize(
    ("values", "best_step", "last_step", "words"),
    [
        ([0.1, 0.3, 0.5, 0.4, 0.45], 4, 8, "step 4, which has the best macro_f1 of valid: 0.5 on 21 items"),
        ([0.0] * 13, 24, 24, "No step has improved the macro_f1 of valid"),
        ([0.6, 0.3, 0.2, 0.1], 0, 6, "no later step had a better macro_f1 of valid. It was 0.6 before"),
    ],
)
def test_keep_best_task_metric_selects_checkpoint_and_drives_early_stopping(
    values, best_step, last_step, words, labelled, tmp_path, monkeypatch
):
    inputs, tasks = labelled
    measured = iter(values)
    monkeypatch.setattr(measuring.TaskMetrics, "measure", lambda _: {MACRO_F1: next(measured)})
    config = TRAINING | tasks | {"keep_best": "macro_f1", "early_stopping_patience": 2}
    outputs = run_job("sft", config | {"heldout_every_steps": 2}, tmp_path, **inputs)
    records = metrics_of(outputs)
    losses = [record["heldout_loss"] for record in records if "heldout_loss" in record]
    assert losses[-1] == min(losses), "the loss would select the last step"
    state = open_pieces(outputs["checkpoint"]).state
    assert (state.step, records[-1]["step"]) == (best_step, last_step)
    tuning = state.extra["tuning"]
    assert words in " ".join([tuning["verdict"], *(doubt["text"] for doubt in tuning["doubts"])])


def test_table_of_task_metrics_names_the_step_that_won_a_tie(labelled, tmp_path, monkeypatch):
    inputs, tasks = labelled
    measured = iter([0.1, 0.5, 0.5])
    monkeypatch.setattr(measuring.TaskMetrics, "measure", lambda _: {MACRO_F1: next(measured)})
    task = task_of(tmp_path, inputs)
    tables = {}
    monkeypatch.setattr(type(task.report), "table", lambda _, title, rows, **__: tables.update({title: rows}))
    outputs = run_task("sft", TRAINING | tasks | {"keep_best": "macro_f1", "num_steps": 12}, task)
    [[*_, best_step]] = tables[TASKS_TITLE + task.job.name]
    assert best_step == open_pieces(outputs["checkpoint"]).state.step == 12


@pytest.mark.usefixtures("project")
def test_answer_limit_applies_to_validation_rows_and_is_refused_without_them():
    limit = "benchmarks.max_new_tokens=6"
    [source] = find_training(limit, "inputs.eval_data=valid.jsonl").job.config["task_metrics"]
    assert source["options"]["writing"]["max_new_tokens"] == 6
    with pytest.raises(ConfigError, match="--max-new-tokens would have no effect"):
        find_training(limit)


def test_generation_failure_stops_training_only_if_a_task_metric_selects_the_best_step(
    labelled, tmp_path, monkeypatch
):
    inputs, tasks = labelled
    config = TRAINING | tasks | {"num_steps": 2}
    monkeypatch.setattr(measuring, "build_policy_engine", lambda _: 1 / 0)
    assert not read_curves(metrics_of(run_job("sft", config, tmp_path / "plain", **inputs)))
    with pytest.raises(ZeroDivisionError):
        run_job("sft", config | {"keep_best": "macro_f1"}, tmp_path / "selecting", **inputs)


def test_validation_files_may_share_the_name_of_a_benchmark(tmp_path):
    for folder in "ab":
        (tmp_path / folder).mkdir()
        write_rows(tmp_path / folder / "humaneval.jsonl", make_rows(range(7)))
    [task], _ = read_tasks([{"items": [f"{tmp_path}/a", f"{tmp_path}/b"], "is_eval_data": True}], 128)
    assert len({question.id for question in task.questions}) == 14
    assert task.metrics == ("exact_match", "macro_f1")


def test_validation_task_with_free_text_answers_is_skipped_unless_it_has_a_judge(tmp_path):
    rows = [{"prompt": f"say {n}", "completion": f"This is the long answer number {n}."} for n in range(9)]
    source = {"items": [write_rows(tmp_path / "essays.jsonl", rows)[0].url]}
    tasks, [note] = read_tasks([source], 128)
    assert not tasks
    assert "free text" in note
    [task], notes = read_tasks([source | {"options": {"conversations": {"judge": "text"}}}], 128)
    assert len(task.questions) == 9
    assert not notes


def test_large_validation_task_is_subsampled_deterministically_and_covers_all_labels(tmp_path):
    rows = sorted(make_rows(range(3000)), key=lambda row: row["completion"])
    sources = [{"items": [write_rows(tmp_path / "sorted.jsonl", rows)[0].url]}]
    [task], _ = read_tasks(sources, 50)
    assert len(task.questions) == 50
    assert {problem.answers[0] for problem in task.questions} == set(LABELS)
    assert read_tasks(sources, 50)[0][0].questions == task.questions
    assert read_tasks(sources, 0) == ([], [])


def test_keep_best_metric_name_resolves_to_a_task_and_ambiguous_names_are_rejected(tmp_path):
    urls = [write_rows(tmp_path / f"{name}.jsonl", make_rows(range(14)))[0].url for name in "abc"]
    tasks, _ = read_tasks([{"items": urls[:1], "is_eval_data": True}, {"items": urls[1:]}], 128)
    for wanted, name in {"macro_f1": "a", "b/macro_f1": "b", "evaluation/c/macro_f1": "c"}.items():
        task, metric = find_selected(tasks, wanted, [])
        assert (task.name, metric) == (name, "macro_f1")
    with pytest.raises(ConfigError, match="--keep-best b/macro_f1"):
        find_selected(tasks[1:], "macro_f1", [])
    with pytest.raises(ConfigError, match="a/exact_match, a/macro_f1"):
        find_selected(tasks, "accuracy", [])
