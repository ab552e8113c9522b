"""A training stays one training when its user stops it, changes it, goes back, or copies a checkpoint."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from resumed_runs import (
    STEPS,
    open_last_state,
    read_weights,
    tokenmill,
    watching_steps,
    write_inputs,
    write_recipe,
)

from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.not_quick

LOOPS = ["pretraining", "lora"]
KEEP_ALL = "--save-total-limit 9"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_inputs(tmp_path)


def start(kind, flags="", run="run", **changes):
    return tokenmill(f"run {write_recipe(Path.cwd(), kind, **changes)} --run-dir {run} {flags}")


def compute(line):
    """Give a command, and return the steps that it computes."""
    with watching_steps() as steps:
        tokenmill(line)
    return steps


def read_history(run="run"):
    [training] = json.loads(tokenmill(f"status {run} --checkpoints --json"))["trainings"]
    return training


def list_states(rows):
    return [row["step"] for row in rows if row["has_state"]]


@pytest.mark.parametrize("kind", LOOPS)
def test_going_back_deletes_nothing_and_happens_once(kind):
    start(kind, KEEP_ALL)
    command = "resume run --from-step 2 --lr 0.001"
    assert compute(f"{command} --stop-at-step 4") == [3, 4]
    assert compute(command) == [5, 6]
    assert compute(command) == compute("resume run") == []
    history = read_history()
    assert list_states(history["checkpoints"]) == [2, 4, 6]
    assert list_states(history["other_branches"])[-2:] == [4, 6]
    [change] = history["changes"]
    assert (change["step"], change["old"], change["new"]) == (2, 0.01, 0.001)
    assert "from step 3:" in tokenmill("status run")
    tokenmill("verify run")


@pytest.mark.parametrize("kind", ["pretraining", "lora", "dpo", "reward_model", "grpo"])
def test_a_stop_a_return_and_a_copy_end_with_the_weights_of_an_undisturbed_run(kind):
    start(kind, KEEP_ALL, run="whole")
    assert "has stopped after step 3" in start(kind, f"{KEEP_ALL} --stop-at-step 3")
    shutil.copytree(Path(open_last_state("run").url).parent, "copied")
    assert compute("resume run") == [4, 5, 6]
    torch.testing.assert_close(read_weights("run"), read_weights("whole"), rtol=0, atol=0)
    assert compute("resume run --from-step 2") == [3, 4, 5, 6]
    torch.testing.assert_close(read_weights("run"), read_weights("whole"), rtol=0, atol=0)
    shutil.rmtree("run")
    with watching_steps() as steps:
        printed = start(kind, "--resume-from-checkpoint copied", run="again")
    assert steps == [4, 5, 6]
    assert "it resumes after step 3" in printed
    assert "and has its options" in printed
    torch.testing.assert_close(read_weights("again"), read_weights("whole"), rtol=0, atol=0)


def test_the_differences_from_a_given_checkpoint_are_listed():
    start("pretraining", "--stop-at-step 2")
    printed = start("pretraining", "--resume-from-checkpoint run@2 --lr 0.5 --dry-run", run="again")
    assert "The command differs from it: schedule.peak_learning_rate was 0.01, is 0.5" in printed


@pytest.mark.parametrize("kind", LOOPS)
def test_an_extension_shows_the_jump_and_offers_the_step_before_the_decay(kind):
    start(kind, "--save-total-limit 1")
    printed = tokenmill("resume run --steps 20 --dry-run")
    tokenmill("gc run")
    assert "the learning rate" in printed
    command = printed.partition("before the decay instead: tokenmill ")[2].partition(" --job train")[0]
    assert command.endswith("--from-step 2 --steps 20")
    assert compute(command) == list(range(3, 21))
    start(kind, "--steps 20", run="whole")
    torch.testing.assert_close(read_weights("run"), read_weights("whole"), rtol=0, atol=0)


def test_kept_checkpoints_outlast_an_extension_and_gc():
    start("pretraining", "--keep-steps 2")
    tokenmill("resume run --steps 10")
    tokenmill("gc run --superseded")
    outputs = folders_of(str(Path("run").absolute()))["train"].manifest()["outputs"]
    names = {each["name"].split("/")[1] for each in outputs if each["name"].startswith("checkpoints/")}
    assert names == {f"step-{step:06d}" for step in (2, 4, 6, 8, 10)}
    assert {2, 4, 6, 8, 10} <= set(list_states(read_history()["checkpoints"]))
    tokenmill("verify run")


def test_run_and_a_finished_training_start_again_as_released():
    start("pretraining", "--stop-at-step 2")
    with watching_steps() as steps:
        start("pretraining", "--lr 0.1")
    assert steps == compute("resume run --lr 0.2") == list(range(1, STEPS + 1))


@pytest.mark.parametrize(("answer", "code"), [("n\n", 1), ("y\n", 0)])
def test_a_terminal_is_asked_before_a_training_starts_again(answer, code, monkeypatch):
    start("pretraining", "--stop-at-step 2")
    monkeypatch.setattr("tokenmill.api.resuming.branches.is_at_terminal", lambda: True)
    with watching_steps() as steps:
        printed = tokenmill("resume run --seed 5", code, answer)
    assert "cannot continue: seed was 0 and is 5" in printed
    assert steps == ([] if code else list(range(1, STEPS + 1)))


def test_a_step_without_a_checkpoint_is_refused_with_those_that_exist():
    start("pretraining", KEEP_ALL)
    for line in ("resume run --from-step 5", "generate run@5 a"):
        assert "expected: one of the steps 2, 4, 6" in tokenmill(line, 1)
    assert "cannot continue from step 2: seed" in tokenmill("resume run --from-step 2 --seed 5", 1)


@pytest.mark.parametrize("kind", LOOPS)
def test_a_training_continues_in_another_layout(kind):
    start(kind, run="whole")
    start(kind, "--stop-at-step 2")
    printed = tokenmill("resume run --tp 2 --set train.resources.tasks=2 --executor processes")
    assert "it continues from the checkpoint of step 2" in printed
    torch.testing.assert_close(read_weights("run"), read_weights("whole"), rtol=0, atol=1e-3)
    assert [change["key"] for change in read_history()["changes"]] == ["parallel.tp", "resources.tasks"]
