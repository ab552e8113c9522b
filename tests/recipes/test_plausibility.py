"""A dry run refuses the options, inputs and commands that cannot be meant, and accepts their neighbours."""

import shlex
import sys
from pathlib import Path

import pytest
from object_models import save_model
from resumed_runs import tokenmill, write_inputs, write_recipe
from training_programs import write_tokens
from typer.testing import CliRunner

from tokenmill.api.srun_copies import refuse_copies_of_driver
from tokenmill.base import system
from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.recipes import role_checks

PRETRAINING = (
    "llama-135m --vocab-size 0 --gpus 0 --ntasks 1 --data a/train.tokens --eval-data b/heldout.tokens"
)


@pytest.fixture(autouse=True)
def shards(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed, path in enumerate([Path("a/train.tokens"), Path("b/heldout.tokens")]):
        path.parent.mkdir()
        write_tokens(path, seed=seed)
    Path("link").symlink_to("a")


def dry_run(line):
    return CliRunner().invoke(app, ["run", *shlex.split(line), "--executor", "local", "--dry-run"])


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--lr 3e4", "did you mean --lr 3e-4?"),
        ("--weight-decay 1e4", "optimizer.weight_decay=1e-4"),
        ("--batch-size 4194304 --seq-len 2048", "--batch-size 2048"),
        ("--eval-data link/train.tokens", "the validation files are also training files"),
        ("--data '[ab]/*.tokens'", "b/heldout.tokens"),
    ],
)
def test_pretraining_that_cannot_be_meant_is_refused(flags, message):
    result = dry_run(f"{PRETRAINING} {flags}")
    assert result.exit_code == 1
    assert message in result.output


def test_zero_gets_a_warning_where_it_does_not_turn_the_option_off(caplog):
    result = dry_run(f"{PRETRAINING} --set optimizer.beta2=0")
    assert result.exit_code == 0, result.output
    printed = " ".join(f"{result.output} {caplog.text}".split())
    assert "beta2 is 0" in printed


def test_unusual_choices_that_can_be_meant_are_accepted():
    flags = "--optimizer torch.optim.SGD --lr 5 --eval-data a/train.tokens --set 'inputs.heldout=[]'"
    result = dry_run(f"{PRETRAINING} {flags}")
    assert result.exit_code == 0, result.output


@pytest.mark.not_quick
def test_started_training_keeps_its_implausible_inputs_but_gets_no_new_implausible_value(monkeypatch):
    write_inputs(Path.cwd())
    recipe = write_recipe(Path.cwd(), "pretraining")
    with monkeypatch.context() as patch:  # as a release without the check would have started it
        patch.setattr(role_checks, "check_validation_files", lambda *_: None)
        tokenmill(f"run {recipe} --run-dir run --set inputs.b=a.tokens --stop-at-step 2")

    for flags in ("--ntasks 2", "--max-steps 8", "--lr 0.2"):
        printed = tokenmill(f"resume run {flags} --dry-run")
        assert "a new job would be refused: the validation files are also training files" in printed
    assert "the learning rate 0.2 is far above the usual ones" in printed
    assert "did you mean --lr 3e-4?" in tokenmill("resume run --lr 3e4 --dry-run", code=1)


@pytest.mark.parametrize(
    ("flags", "message"),
    [("--lr 2e5", "did you mean --lr 2e-5?"), ("--eval-data rows.jsonl", "is also the training file")],
)
def test_fine_tuning_that_cannot_be_meant_is_refused(flags, message):
    Path("rows.jsonl").write_text('{"prompt": "a", "completion": "b"}\n')
    model = save_model("model")
    result = dry_run(f"sft --model {model} --data rows.jsonl {flags}")
    assert result.exit_code == 1
    assert message in result.output


def test_only_a_driver_that_srun_has_started_several_times_is_refused(monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    monkeypatch.setenv("SLURM_PROCID", "0")
    monkeypatch.setattr(sys, "argv", ["/opt/bin/tokenmill"])
    refuse_copies_of_driver("allocation")  # a user's script starts it in the first task only

    monkeypatch.setattr(system, "read_process_name", lambda _: "slurmstepd")
    assert "srun has started this command 2 times" in dry_run(PRETRAINING).output
    refuse_copies_of_driver("torchrun")

    monkeypatch.setattr(sys, "argv", ["one_run_for_each_task.py"])
    refuse_copies_of_driver("local")
    with pytest.raises(ConfigError, match="remove srun"):
        refuse_copies_of_driver("allocation")
