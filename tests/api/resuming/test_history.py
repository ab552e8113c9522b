"""A training run keeps one history when it is stopped, changed, rewound or resumed from a copy."""

import json
import re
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

from tokenmill.inference.resolving import resolve_model
from tokenmill.run_folder.files.checkpoint_index import SCHEDULE_COUNTER
from tokenmill.run_folder.holds import release_command_holds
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
def test_resume_from_step_keeps_old_checkpoints_and_rewinds_only_once(kind):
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
    assert "from step 3:" in tokenmill("status run --details")
    assert "cannot be combined with --details" in tokenmill("status run --checkpoints --details", code=1)
    tokenmill("verify run")


@pytest.mark.parametrize("kind", ["pretraining", "lora", "dpo", "reward_model", "grpo"])
def test_resuming_after_stop_rewind_or_copy_gives_weights_of_an_uninterrupted_run(kind):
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
    assert ", with the same options" in printed
    torch.testing.assert_close(read_weights("again"), read_weights("whole"), rtol=0, atol=0)


def test_resume_from_checkpoint_refuses_other_examples():
    start("lora", "--stop-at-step 2")
    rows = Path("rows.jsonl").read_text().splitlines(keepends=True)
    Path("rows.jsonl").write_text("".join(rows[3:]))
    command = "run lora.yaml --run-dir again --resume-from-checkpoint run@2"
    assert "the checkpoint was trained on other data" in tokenmill(command, code=1)


def test_resume_from_checkpoint_lists_options_that_differ_from_the_checkpoint():
    start("pretraining", "--stop-at-step 2")
    printed = start("pretraining", "--resume-from-checkpoint run@2 --lr 0.5 --dry-run", run="again")
    assert "differ from the checkpoint's: schedule.peak_learning_rate was 0.01, is 0.5" in printed


@pytest.mark.parametrize("kind", LOOPS)
def test_extending_a_run_warns_of_lr_jump_and_offers_checkpoint_before_the_decay(kind):
    start(kind, "--save-total-limit 1")
    printed = tokenmill("resume run --steps 20 --dry-run")
    tokenmill("gc run")
    assert "the learning rate" in printed
    command = printed.partition("before the decay instead: tokenmill ")[2].partition(" --job train")[0]
    assert command.endswith("--from-step 2 --steps 20")
    assert compute(command) == list(range(3, 21))
    start(kind, "--steps 20", run="whole")
    torch.testing.assert_close(read_weights("run"), read_weights("whole"), rtol=0, atol=0)


def test_kept_checkpoints_survive_extending_the_run_and_gc():
    start("pretraining", "--keep-steps 2")
    tokenmill("resume run --steps 10")
    tokenmill("gc run --superseded")
    outputs = folders_of(str(Path("run").absolute()))["train"].manifest()["outputs"]
    names = {each["name"].split("/")[1] for each in outputs if each["name"].startswith("checkpoints/")}
    assert names == {f"step-{step:06d}" for step in (2, 4, 6, 8, 10)}
    assert {2, 4, 6, 8, 10} <= set(list_states(read_history()["checkpoints"]))
    tokenmill("verify run")


def test_new_learning_rate_restarts_from_step_1_with_run_or_when_training_is_finished():
    start("pretraining", "--stop-at-step 2")
    with watching_steps() as steps:
        start("pretraining", "--lr 0.1")
    assert steps == compute("resume run --lr 0.2") == list(range(1, STEPS + 1))


@pytest.mark.parametrize(("answer", "code"), [("n\n", 1), ("y\n", 0)])
def test_resume_asks_for_confirmation_in_a_terminal_before_restarting_training(answer, code, monkeypatch):
    start("pretraining", "--stop-at-step 2")
    monkeypatch.setattr("tokenmill.api.resuming.branches.is_at_terminal", lambda: True)
    with watching_steps() as steps:
        printed = tokenmill("resume run --seed 5", code, answer)
    assert "cannot continue: seed was 0 and is 5" in printed
    assert steps == ([] if code else list(range(1, STEPS + 1)))


def test_resume_without_a_terminal_restarts_training_only_with_a_flag():
    start("pretraining", "--stop-at-step 2")
    with watching_steps() as steps:
        assert "add --use-new-inputs" in tokenmill("resume run --seed 5", 1)
        assert steps == []
        tokenmill("resume run --seed 5 --use-new-inputs")
    assert steps == list(range(1, STEPS + 1))


def test_resume_names_added_data_as_the_reason_to_restart_training():
    start("sft", "--stop-at-step 2")
    shutil.copy("rows.jsonl", "more.jsonl")
    assert "its input examples has changed" in tokenmill(
        "resume run --data rows.jsonl more.jsonl --use-new-inputs"
    )


def test_inspect_search_on_a_training_run_reports_that_it_has_no_documents():
    start("pretraining", "--stop-at-step 2")
    assert "the run has no documents to search" in tokenmill("inspect run --search word", 1)


def test_step_without_a_checkpoint_is_rejected_with_a_list_of_available_steps():
    start("pretraining", KEEP_ALL)
    for line in ("resume run --from-step 5", "generate run@5 a"):
        assert "expected: one of the steps 2, 4, 6" in tokenmill(line, 1)
    assert "cannot continue from step 2: seed" in tokenmill("resume run --from-step 2 --seed 5", 1)


@pytest.mark.parametrize("kind", LOOPS)
def test_training_resumes_with_tensor_parallelism_and_reaches_the_same_weights(kind):
    start(kind, run="whole")
    start(kind, "--stop-at-step 2")
    printed = tokenmill("resume run --tp 2 --set train.resources.tasks=2 --executor processes")
    assert "it continues from the checkpoint of step 2" in printed
    torch.testing.assert_close(read_weights("run"), read_weights("whole"), rtol=0, atol=1e-3)
    assert [change["key"] for change in read_history()["changes"]] == ["parallel.tp", "resources.tasks"]


def test_rewinding_to_a_checkpoint_of_another_run_is_rejected_with_a_working_fix():
    start("pretraining", "--stop-at-step 2", run="first")
    start("pretraining", "--resume-from-checkpoint first@2 --stop-at-step 4")
    fix = tokenmill("resume run --from-step 2 --lr 0.001", 1).partition("fix: tokenmill ")[2]
    assert compute(fix) == [3, 4, 5, 6]


def test_lora_checkpoint_cannot_resume_with_another_base_model_or_lora_rank():
    start("lora", "--stop-at-step 2", run="first")
    start("sft", run="other")
    command = "run lora.yaml --run-dir run --resume-from-checkpoint first@2"
    assert "cannot resume with a different lora.rank" in tokenmill(f"{command} --lora-rank 4 --dry-run", 1)
    assert "trained on a base model with different weights" in tokenmill(f"{command} --model other", 1)


@pytest.mark.parametrize("kind", LOOPS)
@pytest.mark.parametrize("name", ["copied", "first@2"])
def test_training_continues_after_the_checkpoint_it_started_from_is_deleted(kind, name):
    start(kind, "--seed 3 --stop-at-step 2", run="first")
    folder = Path(open_last_state("first").url).parent
    shutil.copytree(folder, "copied")
    command = f"run {kind}.yaml --run-dir run --resume-from-checkpoint {name}"
    assert compute(f"{command} --stop-at-step 3") == [3]
    shutil.rmtree("copied")
    shutil.rmtree(folder)
    assert compute(f"{command} --stop-at-step 4") == [4]
    assert "which no longer exists" in tokenmill(f"{command} --lr 0.5", 1)
    assert compute("resume run --eval-steps 3") == [5, 6]
    assert compute(f"{command} --eval-steps 3 --steps 8") == [7, 8]
    tokenmill("gc run")
    assert compute(f"{command} --eval-steps 3 --steps 8") == []


def test_resume_from_checkpoint_rewinds_again_when_the_options_differ():
    start("pretraining", f"{KEEP_ALL} --stop-at-step 5")
    assert compute("resume run --resume-from-checkpoint run@2 --lr 0.5 --stop-at-step 4") == [3, 4]
    assert compute("resume run --resume-from-checkpoint run@2 --lr 0.001 --stop-at-step 4") == [3, 4]
    assert compute("resume run --lr 0.002") == [5, 6]


def test_checkpoint_used_as_adapter_base_is_still_kept_after_both_runs_move():
    start("pretraining", "--schedule constant --stop-at-step 2", run="runs/base")
    start("lora", "--model runs/base@2", run="runs/adapter")
    Path("runs").rename("moved")
    tokenmill("resume moved/base")
    assert list_states(read_history("moved/base")["checkpoints"]) == [2, 4, 6]


def test_finished_run_trains_again_once_the_run_of_its_model_has_trained_on():
    start("pretraining", "--schedule constant --steps 2 --keep-steps 2", run="base")
    start("lora", "--model base --steps 1")
    command = "run lora.yaml --run-dir run --model base --steps 1"
    assert compute(command) == []
    tokenmill("resume base --steps 4")
    assert compute(command) == [1]


def list_permanent():
    return [(row["step"], row["kept_as"]) for row in read_history()["checkpoints"] if row["kept_as"]]


@pytest.mark.parametrize(
    ("kind", "empty_branch"), [("pretraining", "--steps 4"), ("lora", "--lr 0.001 --stop-at-step 4")]
)
def test_branch_without_any_steps_keeps_earlier_checkpoints_in_the_history(kind, empty_branch):
    start(kind, "--keep-steps 2 --stop-at-step 4")
    assert compute(f"resume run {empty_branch}") == []
    assert compute("resume run --steps 6 --lr 0.002") == [5, 6]
    tokenmill("gc run --superseded")
    assert {step for step, _ in list_permanent()} == {2, 4, 6}
    assert {change["step"] for change in read_history()["changes"]} == {4}


@pytest.mark.parametrize("kind", LOOPS)
def test_checkpoint_before_lr_decay_is_kept_after_an_option_changes_at_that_step(kind):
    start(kind, "--stop-at-step 3")
    tokenmill("resume run --eval-steps 3")
    tokenmill("gc run --superseded")
    assert list_permanent() == [(3, "before the decay")]


def test_run_command_extends_the_current_branch_rather_than_a_longer_one():
    start("pretraining", KEEP_ALL)
    tokenmill("resume run --from-step 4 --lr 0.001 --stop-at-step 5")
    tokenmill("resume run --from-step 2 --lr 0.001 --stop-at-step 3")
    command = f"run pretraining.yaml --run-dir run {KEEP_ALL} --lr 0.001 --steps 8"
    assert compute(command) == [4, 5, 6, 7, 8]
    assert compute(command) == []


@pytest.mark.parametrize("kind", LOOPS)
def test_original_run_command_continues_training_after_save_steps_was_changed(kind):
    start(kind, "--stop-at-step 2")
    tokenmill("resume run --save-steps 1 --stop-at-step 5")
    command = f"run {kind}.yaml --run-dir run"
    assert compute(command) == [6]
    assert compute(command) == []


def test_moved_token_shards_are_recorded_as_a_change_but_remain_one_data_source():
    start("pretraining", "--stop-at-step 2")
    shutil.copy("a.tokens", "moved.tokens")
    printed = tokenmill("resume run --set inputs.a=moved.tokens")
    assert f"inputs.tokens was {Path.cwd()}/a.tokens, is {Path.cwd()}/moved.tokens" in printed
    assert [change["key"] for change in read_history()["changes"]] == ["inputs.tokens"]
    assert not re.search(r" -\d", printed)


def test_gc_keeps_superseded_checkpoint_while_a_command_is_reading_it():
    start("pretraining", "--schedule constant --stop-at-step 4")
    tokenmill("resume run --steps 8")
    index = Path(resolve_model("run@4").url, "index.json")
    tokenmill("gc run --superseded")
    assert index.exists()
    release_command_holds()
    tokenmill("gc run --superseded")
    assert not index.exists()


def test_model_card_lists_option_changes_and_gc_names_the_checkpoints_it_removes():
    start("sft", "--schedule constant --stop-at-step 2")
    tokenmill("resume run --lr 0.002")
    tokenmill("export run exported")
    rows = Path("exported/README.md").read_text().replace("\\", "")
    assert "| learning_rate | 0.002 |" in rows
    assert "| learning_rate up to step 2 | 0.01 |" in rows
    assert "run:train would be removed, so `resume` cannot continue from these steps: 4, 6" in tokenmill(
        "gc run --dry-run"
    )
    tokenmill("gc run")
    assert "the steps after 2 are trained again" in tokenmill("resume run --steps 8 --dry-run")


def test_keep_steps_saves_checkpoints_even_between_save_steps():
    start("pretraining", "--save-steps 100 --keep-steps 2 --save-total-limit 1")
    assert len(list(Path("run/latest/train/checkpoints").glob("step-*"))) == 3


def test_changing_save_steps_at_resume_does_not_rerun_a_finished_stage():
    recipe = json.loads(write_recipe(Path.cwd(), "sft").read_text())
    first = recipe["jobs"].pop("train")
    second = first | {"inputs": first["inputs"] | {"checkpoint": "first.checkpoint"}}
    recipe["jobs"] |= {"first": first, "train": second}
    Path("stages.yaml").write_text(json.dumps(recipe))
    tokenmill("run stages.yaml --run-dir run --stop-at-step 4 --job train")
    assert compute("resume run --save-steps 3") == [5, 6]


@pytest.mark.parametrize(("seed", "has_repeats"), [({}, False), ({"seed": 0}, True)])
def test_later_training_stage_without_its_own_seed_does_not_repeat_samples(seed, has_repeats):
    losses = [{"kind": "small_ideas.RecordInputs", "path": "read.txt"}]
    options = {"losses": losses, "schedule": {"shape": "constant", "warmup_steps": 1}}
    recipe = json.loads(write_recipe(Path.cwd(), "pretraining", **options).read_text())
    train = recipe["jobs"]["train"]
    recipe["jobs"]["first"] = train | {"config": train["config"] | {"seed": 6}}
    train["config"] |= {"start": "state", "num_steps": 2 * STEPS} | seed
    train["inputs"] = train["inputs"] | {"checkpoint": "first.checkpoint"}
    Path("stages.yaml").write_text(json.dumps(recipe))
    tokenmill("run stages.yaml --run-dir run")
    lines = Path("read.txt").read_text().splitlines()
    sequences = [
        line for line in lines if len(json.loads(line)) == 16
    ]  # the check of a loss has shorter ones
    assert len(sequences) == 2 * STEPS * train["config"]["batch_size"]
    assert (len(set(sequences)) < len(sequences)) == has_repeats


def test_automatic_learning_rate_is_kept_when_batch_size_changes_at_resume():
    start("sft", "--stop-at-step 2", learning_rate="auto", schedule="constant")
    rate = open_last_state("run").state.extra["counters"][SCHEDULE_COUNTER]["learning_rate"]
    tokenmill("resume run --batch-size 16")
    [path] = Path("run/latest/train/metrics").glob("*.jsonl")
    metrics = path.read_text().splitlines()
    assert json.loads(metrics[-1])["learning_rate"] == rate


def test_ineffective_epochs_flag_is_refused_and_does_not_restart_finished_training():
    start("sft", "--schedule constant --steps 2")
    with watching_steps() as steps:
        assert "num_epochs would have no effect" in tokenmill("resume run --epochs 2", 1)
    assert steps == []
    assert compute("resume run --epochs 2 --steps 3") == [3]


def test_resuming_with_previously_used_options_continues_from_the_newest_checkpoint():
    start("pretraining", "--lr 0.1")
    start("pretraining", "--stop-at-step 4")
    assert compute("resume run --lr 0.1") == [5, 6]
    assert "it continues the branch that got these options after step 4" in start("pretraining", "--lr 0.1")


def test_checkpoint_kept_before_lr_decay_accounts_for_a_changed_batch_size():
    start("pretraining", "--steps 20 --batch-size 6 --save-steps 1 --stop-at-step 4")
    tokenmill("resume run --batch-size 2 --save-total-limit 20")
    [kept] = [row["step"] for row in read_history()["checkpoints"] if row["step"] > 4 and row["kept_as"]]
    printed = tokenmill("resume run --steps 40 --dry-run")
    assert f"--from-step {kept} --steps 40" in printed
    assert "fix: replace this argument with run --from-step 4" in tokenmill("resume run@4", 1)


def test_learning_rate_change_reports_the_automatically_chosen_rate_as_old_value(caplog):
    # Start continued pretraining, which chooses its learning rate itself.
    inputs = {"tokens": "a", "heldout": "b", "checkpoint": "model"}
    trainer = {"seq_len": 16, "batch_size": 2, "heldout_sequences": 1, "checkpoint_every_steps": 2}
    train = {"entry": "tokenmill.training.continued.run", "layout": "gang", "inputs": inputs}
    recipe = {"name": "more", "inputs": {"a": "a.tokens", "b": "b.tokens", "model": "model"}}
    jobs = {"train": train | {"config": {"trainer": trainer}}}
    Path("more.yaml").write_text(json.dumps(recipe | {"jobs": jobs}))
    printed = tokenmill("run more.yaml --run-dir run --steps 4 --set train.warmup_share=0.5 --stop-at-step 2")
    assert "--warmup-steps 2" in printed
    assert "is replaced" not in printed + caplog.text

    # Later warm-up steps replace warmup_share.
    typed = "--set train.warmup_share=0.5 --set train.trainer.schedule.warmup_steps=1"
    assert (
        "warmup_share is replaced by a later option"
        in tokenmill(f"run more.yaml --run-dir other --steps 4 {typed} --dry-run") + caplog.text
    )

    # `resume`, the history and `repeat` all give the chosen rate as the old value.
    chosen = open_last_state("run").state.extra["config"]["schedule"]["peak_learning_rate"]
    assert chosen != 0.001  # the default, which stands in the job's config
    assert f"peak_learning_rate was {chosen}, is 3e-05" in tokenmill("resume run --lr 3e-5")
    assert [change["old"] for change in read_history()["changes"]] == [chosen]
    assert f"peak_learning_rate was {chosen} " in tokenmill("repeat run --dry-run", code=1)

    # A later change of warmup_share is refused.
    printed = tokenmill("resume run --steps 40 --set train.warmup_share=0.25 --dry-run", 1)
    assert "warmup_share would have no effect" in printed
