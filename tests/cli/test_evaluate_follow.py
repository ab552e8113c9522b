"""``tokenmill evaluate --follow`` on a pretraining that keeps only its newest checkpoint."""

import contextlib
import getpass
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.api import following
from tokenmill.api.evaluation_results import ranked_models
from tokenmill.api.followed_checkpoints import FollowedTraining, find_baselines
from tokenmill.cli import app
from tokenmill.cli.dashboard.charts import ChartSource
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.trainings import ShownTraining
from tokenmill.run_folder.files.checkpoint_index import list_steps
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.not_quick

TEXTS = ["the cat sat on the mat", "a dog ran in the park today", "birds fly over the sea"]
SMALL = {"memory_bytes": 500_000_000}
JOBS = {
    "tokenizer": {
        "entry": "tokenmill.data.tokenize.run_train",
        "inputs": {"documents": "documents"},
        "config": {"vocab_size": 280},
        "sharding": {"mode": "whole"},
        "resources": SMALL,
    },
    "tokens": {
        "entry": "tokenmill.data.tokenize.run",
        "inputs": {"documents": "documents", "tokenizer": "tokenizer.tokenizer"},
        "resources": SMALL,
    },
    "train": {
        "entry": "tokenmill.training.trainer.run",
        "inputs": {"tokens": "tokens.train"},
        "layout": "gang",
        "config": {
            **{"preset": "test", "seq_len": 32, "batch_size": 4, "microbatch_size": 4, "device": "cpu"},
            **{"num_steps": 8, "checkpoint_every_steps": 2},
            "schedule": {"shape": "constant", "warmup_steps": 1, "peak_learning_rate": 0.01},
        },
        "resources": {"tasks": 1, "memory_bytes": 1_000_000_000},
    },
}
TASKS = "--tasks items.jsonl,sample.jsonl --device cpu --shards 2"
FOLLOW = f"evaluate model --follow {TASKS} --executor local --run-dir scores"
PACE = """
import dataclasses, pathlib, time

@dataclasses.dataclass(frozen=True)
class Pace:
    folder: str

    def after_step(self, step, state):
        state["steps"] = state.get("steps", 0) + 1
        while state["steps"] % 2 and not pathlib.Path(self.folder, f"pass-{state['steps']}").exists():
            time.sleep(0.1)
"""
"""A callback that holds the training at each odd step until the test lets it pass."""
SLOW_JUDGE = """
import pathlib, time

def length(prompts, completions, **columns):
    pathlib.Path({folder!r}, "scoring").touch()
    while not pathlib.Path({folder!r}, "may-score").exists():
        time.sleep(0.1)
    return [float(len(completion)) for completion in completions]
"""
"""A judge that holds the evaluation until the test lets it pass."""


def invoke(line, code=0):
    done = CliRunner().invoke(app, line.split())
    assert done.exit_code == code, done.output
    return " ".join(done.output.split())


def write_lines(path, rows):
    Path(path).write_text("".join(json.dumps(row) + "\n" for row in rows))


def read_scores(run):
    """Return all metrics by the step of the checkpoint."""
    return {
        result["model"]["step"]: {name: task["metrics"] for name, task in result["tasks"].items()}
        for result in ranked_models(run).values()
    }


def list_checkpoints():
    return list_steps(folders_of("model")["train"].at("progress"))


@pytest.fixture(scope="module")
def prepared(tmp_path_factory):
    """A folder with the inputs, and with the run `undisturbed`, which has scored all steps afterwards."""
    folder = tmp_path_factory.mktemp("followed")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        write_lines("texts.jsonl", [{"text": f"{TEXTS[n % 3]} {n}"} for n in range(300)])
        write_lines("sample.jsonl", [{"text": text} for text in TEXTS])
        item = {"task": "animals", "query": "the cat", "choices": [" sat", " on"]}
        write_lines("items.jsonl", [{**item, "id": str(n), "gold": n % 2} for n in range(3)])
        recipe = {"name": "tiny", "inputs": {"documents": "texts.jsonl"}, "jobs": JOBS}
        Path("train.yaml").write_text(yaml.safe_dump(recipe, sort_keys=False))
        invoke("run train.yaml --save-total-limit 4 --executor local --run-dir whole")
        invoke(f"evaluate whole@all {TASKS} --executor local --run-dir undisturbed")
    return folder


@pytest.fixture(autouse=True)
def project(prepared, tmp_path, monkeypatch):
    for path in [*prepared.glob("*.jsonl"), prepared / "train.yaml"]:
        shutil.copy(path, tmp_path)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def killed_follower(monkeypatch):
    """Train two steps, score them, and end the follower where it waits for the next checkpoint."""
    invoke("run train.yaml --save-total-limit 1 --stop-at-step 2 --executor local --run-dir model")

    def die_when_scored(follower):
        if not follower.has_news() and has_manifest(folders_of("scores")["leaderboard"].url):
            raise KeyboardInterrupt
        return True

    with monkeypatch.context() as patch:
        patch.setattr(following, "is_active", lambda _: True)
        patch.setattr(following.RunFollower, "is_waiting", die_when_scored)
        invoke(FOLLOW, code=130)


def test_every_checkpoint_is_held_until_scored_although_the_follower_was_killed(prepared, killed_follower):
    chart_source = ChartSource()
    invoke("resume model")
    assert list_checkpoints() == [4, 6, 8]
    shown = [ShownTraining(run=OpenRun("model", str(Path("model").absolute())), job="train", label="train")]
    chart_source.charts(shown, Query())

    assert "model@2" in invoke(FOLLOW)
    expected = read_scores(str(prepared / "undisturbed"))
    assert list(expected) == [2, 4, 6, 8]
    assert read_scores("scores") == expected
    assert has_manifest(folders_of("scores")["follow"].url)
    assert len(list(Path("scores/jobs").glob("evaluate-*"))) == 4

    # The training's report and an open page of the UI have the scores after the loss.
    points = [[step, scores["sample_text"]["bits_per_byte"]["value"]] for step, scores in expected.items()]
    jobs = json.loads(Path("model/report.json").read_text())["jobs"]
    figures = {figure["title"]: figure for figure in jobs[-1]["curves"]}
    assert figures["sample_text: bits_per_byte"]["lines"] == {"held out": points}
    charts = chart_source.charts(shown, Query())
    assert charts["charts"][2]["title"] == "sample_text: bits_per_byte"
    assert list(charts["trainings"][0]["lines"]["evaluation/sample_text/bits_per_byte"]["step"]) == [
        2,
        4,
        6,
        8,
    ]


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True], ids=["undisturbed", "killed"])
def test_evaluation_that_is_slower_than_the_training_scores_every_checkpoint(prepared, is_killed):
    Path("pace.py").write_text(PACE)
    Path("slow.py").write_text(SLOW_JUDGE.format(folder=str(Path.cwd())))
    write_lines("questions.jsonl", [{"prompt": "the cat", "completion": "sat"}])
    tasks = "--tasks sample.jsonl,questions.jsonl --judge slow.py:length --no-chat --max-new-tokens 4"
    options = f"{tasks} --shards 2 --device cpu --executor local"
    follow = f"evaluate model --follow {options} --run-dir scores"
    pace = f'train.callbacks=[{{"kind":"pace.Pace","folder":"{Path.cwd()}"}}]'
    Path("pass-1").touch()
    train = f"run train.yaml --save-total-limit 1 --set {pace} --executor local --run-dir model"
    with running_command(train) as training:
        wait_until(lambda: any(Path("model/jobs").glob("train-*/progress/step-000002/index.json")))
        with running_command(follow) as follower:
            # The training ends while the evaluation is still at its first checkpoint.
            wait_until(Path("scoring").exists)
            for step in (3, 5, 7):
                Path(f"pass-{step}").touch()
            assert training.wait() == 0
            assert list_checkpoints() == [2, 4, 6, 8]
            assert not read_scores("scores")
            if is_killed:
                follower.kill()
            Path("may-score").touch()
            assert follower.wait() == (-signal.SIGKILL if is_killed else 0)
    if is_killed:
        run_command("resume", "scores")

    run_command(*f"evaluate {prepared}/whole@all {options} --run-dir expected".split())
    assert list(read_scores("scores")) == [2, 4, 6, 8]
    assert read_scores("scores") == read_scores("expected")


def test_follower_refuses_to_lose_scores_and_releases_checkpoints_when_cancelled(killed_follower):
    assert "scored checkpoints with other options" in invoke(f"{FOLLOW} --limit 1", code=1)
    assert "nothing scores them" in " ".join(CliRunner().invoke(app, ["status", "scores"]).output.split())
    invoke("cancel scores")
    invoke("resume model")
    assert list_checkpoints() == [8]
    Path("sample.jsonl").write_text('{"text": "another text"}\n')
    assert "have changed since the earlier checkpoints" in invoke("resume scores", code=1)


@pytest.mark.slow
def test_checkpoints_of_a_training_that_continues_with_a_new_source_wait_for_its_ended_follower():
    invoke("run train.yaml --save-total-limit 1 --stop-at-step 2 --executor local --run-dir model")
    invoke(FOLLOW)
    recipe = yaml.safe_load(Path("train.yaml").read_text())
    write_lines("more.jsonl", [{"text": f"{n} {TEXTS[n % 3]} again"} for n in range(300)])
    recipe["inputs"]["more"] = "more.jsonl"
    jobs = recipe["jobs"]
    jobs["extra"] = {**jobs["tokens"], "inputs": {"documents": "more", "tokenizer": "tokenizer.tokenizer"}}
    jobs["train"]["inputs"]["extra"] = "extra.train"
    jobs["train"]["config"]["mixture"] = {"tokens": 1, "extra": 1}
    Path("train.yaml").write_text(yaml.safe_dump(recipe, sort_keys=False))

    advice = f"`tokenmill resume {Path('scores').absolute()}`"
    assert advice in invoke("resume model --recipe train.yaml")
    assert advice in invoke("status model")
    invoke("resume scores")
    assert list(read_scores("scores")) == [2, 4, 6, 8]
    assert advice not in invoke("status model")


def test_cancelling_an_ended_follower_releases_the_checkpoints_of_a_stopped_training():
    invoke("run train.yaml --save-total-limit 1 --stop-at-step 2 --executor local --run-dir model")
    invoke(FOLLOW)
    assert "cancelled: follow" in invoke("cancel scores")
    assert "not scored" not in invoke("resume model")
    assert list_checkpoints() == [8]


@pytest.mark.parametrize("mode", ["--dry-run", ""])
def test_rows_that_do_not_suit_the_model_are_refused_before_its_first_checkpoint(prepared, monkeypatch, mode):
    monkeypatch.setattr(FollowedTraining, "list_models", lambda _: {})
    monkeypatch.setattr(following.RunFollower, "_have_ended", lambda *_: False)
    write_lines("long.jsonl", [{"prompt": "the cat sat " * 50, "completion": "on"}])
    command = f"evaluate {prepared}/whole --follow --tasks long.jsonl --max-new-tokens 4 -o scores {mode}"
    assert "has no chat template" in invoke(command, code=1)
    assert "context is too short for long" in invoke(f"{command} --no-chat", code=1)
    assert not Path("scores").exists()
    assert "not checked" not in invoke(f"evaluate {prepared}/whole --follow {TASKS} --dry-run")


def start_training(job, **inputs):
    """Run the first step of another training job in the run `model`."""
    recipe = yaml.safe_load(Path("train.yaml").read_text())
    recipe["inputs"] |= inputs
    recipe["jobs"]["train"] = job
    Path("train.yaml").write_text(yaml.safe_dump(recipe, sort_keys=False))
    invoke("run train.yaml --stop-at-step 1 --executor local --run-dir model")


def test_continued_training_on_shorter_sequences_is_checked_with_the_context_of_its_model(
    prepared, monkeypatch
):
    train = JOBS["train"]
    inputs = {**train["inputs"], "checkpoint": "base"}
    job = {
        **train,
        "inputs": inputs,
        "config": {**train["config"], "seq_len": 8, "allow_other_tokenizer": True},
    }
    start_training(job, base=f"{prepared}/whole:train.checkpoint")
    monkeypatch.setattr(FollowedTraining, "list_models", lambda _: {})
    monkeypatch.setattr(following.RunFollower, "_have_ended", lambda *_: False)
    write_lines("short.jsonl", [{"prompt": "the cat", "completion": "sat"}])
    command = "evaluate model --follow --tasks short.jsonl --no-chat --dry-run --max-new-tokens"
    assert "not checked" not in invoke(f"{command} 12")
    assert "context is too short" in invoke(f"{command} 40", code=1)


@pytest.mark.parametrize(("options", "context_tokens"), [({"seq_len": 64}, 64), ({}, 256)])
def test_context_is_predicted_from_nested_and_default_trainer_options(prepared, options, context_tokens):
    trainer = {"device": "cpu", "num_steps": 2, "batch_size": 1, "microbatch_size": 1, **options}
    trainer |= {"schedule": {"warmup_steps": 1}, "allow_other_tokenizer": True}
    job = {
        **JOBS["train"],
        "entry": "tokenmill.training.continued.run",
        "inputs": {"tokens": "tokens.train", "checkpoint": "base"},
        "config": {"trainer": trainer},
    }
    start_training(job, base=f"{prepared}/whole:train.checkpoint")
    training = FollowedTraining("model", f"{Path('model').absolute()}:train", "scores")
    assert training.predict_model()[1] == context_tokens


@pytest.mark.parametrize(("flags", "array"), [("", "0-0"), ("--set benchmarks.resources.tasks=2", "0-1")])
@pytest.mark.slow
def test_follower_starts_one_task_for_a_few_documents_unless_more_are_asked_for(fake_slurm, flags, array):
    invoke("run train.yaml --save-total-limit 1 --stop-at-step 2 --executor local --run-dir model")
    Path("site.yaml").write_text("poll_seconds: 0.2\nsettle_seconds: 0.2\n")
    tasks = "--tasks items.jsonl,sample.jsonl --device cpu"
    invoke(f"evaluate model --follow {tasks} --site site.yaml -o scores {flags}")
    [script] = Path("scores/jobs").glob("evaluate-*/submissions/*/*.sbatch")
    assert f"--array={array}" in script.read_text()


def test_status_shows_the_error_of_a_controller_until_another_is_submitted(
    killed_follower, fake_slurm, monkeypatch
):
    def record_controller(token):
        intent = {
            "kind": "gate",
            "name": f"scores.gate-{token}-c0",
            "owner": getpass.getuser(),
            "cluster": "",
        }
        storage.write_atomic(f"scores/controllers/{token}/intent.json", storage.dump_json(intent))

    record_controller("aaaaaaaa")
    os.utime("scores/controllers/aaaaaaaa/intent.json", (1, 1))
    invoke("resume model")
    Path("sample.jsonl").write_text('{"text": "another text"}\n')
    monkeypatch.setenv("SLURM_JOB_NAME", "scores.gate-aaaaaaaa-c0")
    invoke("drive scores", code=1)
    assert "ended with an error: the items or the tokenizer have changed" in invoke("status scores")
    os.utime("scores/controllers/aaaaaaaa/error.txt", (2, 2))
    record_controller("bbbbbbbb")
    assert "ended with an error" not in invoke("status scores")


@pytest.mark.parametrize(
    "recipe", ["train.yaml", "sft --model {}/whole --data chat.jsonl --chat-template plain --max-length 32"]
)
def test_memory_below_that_of_the_process_is_not_shown_as_negative(prepared, recipe):
    write_lines("chat.jsonl", [{"prompt": f"the cat {n}", "completion": "sat"} for n in range(40)])
    text = invoke(f"run {recipe.format(prepared)} --mem 100M --dry-run")
    assert "GiB of its process: raise --mem" in text
    assert " -0." not in text


@pytest.mark.parametrize("line", ["run sft --lr 0.1", "run sft --lora", "evaluate model --follow"])
def test_space_after_a_backslash_is_named(line):
    done = CliRunner().invoke(app, [*line.split(), " "])
    assert done.exit_code == 2
    assert "A space follows the backslash" in done.output


def test_evaluation_without_follow_does_not_replace_a_follower(prepared):
    command = f"evaluate {prepared}/whole --tasks sample.jsonl --device cpu --executor local"
    invoke(f"{command} --follow")
    invoke(command)
    [follower] = Path("runs").glob("*-follow")
    assert "would drop the scores" in invoke(f"{command} --run-dir {follower}", code=1)
    assert list(read_scores(str(follower))) == [2, 4, 6, 8]


@pytest.mark.parametrize("ending", ["cancelled", "deleted"])
def test_training_that_cannot_see_the_evaluation_holds_checkpoints_until_it_ends(killed_follower, ending):
    Path("scores").rename("unmounted")
    invoke("resume model --stop-at-step 6")
    assert list_checkpoints() == [4, 6]
    if ending == "cancelled":
        Path("unmounted").rename("scores")
        invoke("cancel scores")
        Path("scores").rename("unmounted")
    else:
        invoke("gc model")
    invoke("resume model")
    assert list_checkpoints() == [8]


@pytest.mark.slow
def test_complete_run_beside_a_training_is_scored_once_also_when_repeated(prepared):
    invoke("run train.yaml --save-total-limit 1 --stop-at-step 2 --executor local --run-dir model")
    command = FOLLOW.replace("model", f"first={prepared}/whole model")
    invoke(command)
    assert list(ranked_models("scores")) == ["first", "model@2"]
    invoke("resume model")
    assert invoke(command).count("results-model_2: complete") == 1
    assert list(ranked_models("scores")) == ["first", "model@2", "model@4", "model@6", "model@8"]
    assert ranked_models("scores")["first"]["model"]["step"] == 8
    assert find_baselines({"base": str(prepared / "whole"), "model": "model"}, None) == ["base"]
    assert find_baselines({"base": f"{prepared}/whole@all", "model": "model@all"}, None) == []


@pytest.mark.slow
def test_last_task_of_an_evaluation_merges_the_shards_without_another_slurm_job(prepared, fake_slurm):
    Path("site.yaml").write_text("poll_seconds: 0.2\nsettle_seconds: 0.2\n")
    invoke(f"evaluate {prepared}/whole@8 {TASKS} --site site.yaml --run-dir scores")
    scripts = Path("scores/jobs").glob("*/submissions/*/*.sbatch")
    assert [script.parts[2].rpartition("-")[0] for script in scripts] == ["evaluate-whole_8"]
    assert read_scores("scores")[8] == read_scores(str(prepared / "undisturbed"))[8]


@pytest.mark.slow
def test_follower_continues_into_a_branch_and_drops_the_abandoned_steps():
    invoke("run train.yaml --save-total-limit 4 --executor local --run-dir model")
    follow = "run follow-training --folder model --items sample.jsonl --executor local --run-dir scores"
    invoke(follow)
    before = read_scores("scores")
    invoke("resume model --from-step 4 --lr 0.001 --steps 6")
    invoke(follow)
    after = read_scores("scores")
    assert list(after) == [2, 4, 6]
    assert [after[step] == before[step] for step in after] == [True, True, False]


@pytest.mark.slow
@pytest.mark.slurm
@pytest.mark.usefixtures("real_slurm")
def test_detached_follower_sleeps_in_the_queue_and_survives_a_killed_gate(prepared):
    Path("site.yaml").write_text(
        f"poll_seconds: 0.3\nsettle_seconds: 0.5\nvariables: {{PYTHONPATH: {Path.cwd()}}}\n"
    )
    Path("pace.py").write_text(PACE)
    pace = ["--set", "train.callbacks=[{kind: pace.Pace, folder: " + str(Path.cwd()) + "}]"]
    placement = ["--site", "site.yaml", "--detach"]
    run_command("run", "train.yaml", "--save-total-limit", "1", *pace, *placement, "--run-dir", "model")
    try:
        run_command(
            "evaluate", "model", "--follow", *TASKS.split(), "--mem", "1G", *placement, "-o", "scores"
        )
        Path("pass-1").touch()
        wait_until(lambda: list(read_scores("scores")) == [2])
        # Between two checkpoints, nothing of the evaluation runs.
        wait_until(lambda: list_queue("PENDING") and not list_queue("RUNNING") and is_sleeping())
        subprocess.run(["scancel", *list_queue("PENDING", "gate")], check=True)
        for step in (3, 5):
            Path(f"pass-{step}").touch()
        wait_until(lambda: list_checkpoints() == [4, 6])
        run_command("resume", "scores", "--detach")
        Path("pass-7").touch()
        wait_until(lambda: invoke("status scores --quiet") == "complete")
        wait_until(lambda: not list_queue("PENDING,RUNNING"))
    finally:
        for run in ("scores", "model"):
            CliRunner().invoke(app, ["cancel", run])
    assert read_scores("scores") == read_scores(str(prepared / "undisturbed"))
    assert 2 not in list_checkpoints()


def run_command(*words):
    subprocess.run([sys.executable, "-m", "tokenmill.cli", *words], check=True)


@contextlib.contextmanager
def running_command(line):
    with subprocess.Popen([sys.executable, "-m", "tokenmill.cli", *line.split()]) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_until(condition):
    deadline = time.monotonic() + 90
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    return value


def list_queue(states, name=""):
    """Return the ids of the evaluation's SLURM jobs in some states."""
    answer = subprocess.check_output(["squeue", "-h", f"--states={states}", "--format=%i %j"], text=True)
    return [line.split()[0] for line in answer.splitlines() if f" scores.{name}" in line]


def is_sleeping():
    """Return whether the evaluation has released the first checkpoint, and has a pending gate."""
    [subscription] = Path("model/subscriptions").glob("*.json")
    return json.loads(subscription.read_text())["scores"] and list_queue("PENDING", "gate")
