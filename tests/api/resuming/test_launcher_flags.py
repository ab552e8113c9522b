"""--requeue and --fill-allocation continue the right branch of a training run.

The tests use dry runs in a simulated SLURM allocation.
"""

import json
import re
from pathlib import Path

import pytest
from made_up_allocation import MadeUpAllocation
from resumed_runs import tokenmill, watching_steps, write_inputs, write_recipe

from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.not_quick

LAUNCHER = "--executor allocation --requeue --dry-run"
FILLING = f"{LAUNCHER} --fill-allocation"
LEFT = "would leave the current branch of the training"
GPU_NODES = "Nodes=n[1-2] CPU_IDs=0-7 Mem=16000 GRES=gpu:4(IDX:0-3)"
CPU_NODES = "Nodes=n[1-2] CPU_IDs=0-7 Mem=16000 GRES="


@pytest.fixture(autouse=True)
def slurm(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_inputs(tmp_path)
    return MadeUpAllocation(monkeypatch)


def build_command(kind="pretraining"):
    return f"run {write_recipe(Path.cwd(), kind)} --run-dir run --save-total-limit 9"


def read_resources(printed):
    return {key: int(value) for key, value in re.findall(r"\b(tasks|gpus|memory_bytes)=(\d+)", printed)}


@pytest.mark.slow_except("pretraining-5")
@pytest.mark.parametrize(("kind", "last_step"), [("pretraining", 5), ("pretraining", 6), ("lora", 5)])
def test_requeued_run_command_does_not_return_to_an_abandoned_training_branch(kind, last_step, monkeypatch):
    # SLURM job 7 trains. Job 8 then rewinds the run, and starts a branch with another learning rate.
    first = build_command(kind)
    tokenmill(f"{first} --stop-at-step {last_step}")
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    tokenmill("resume run --from-step 2 --lr 0.001 --stop-at-step 4")

    # The command of job 7 is refused with --requeue, unless it has the options of the new branch.
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert LEFT in tokenmill(f"{first} {LAUNCHER}", code=1)
    assert LEFT in tokenmill(f"{first} {LAUNCHER} --ntasks 2", code=1)
    tokenmill(f"{first} {LAUNCHER} --no-requeue")
    tokenmill(f"{first} {LAUNCHER} --lr 0.001")
    assert "checkpoint of step 4" in tokenmill(f"{first} {LAUNCHER} --lr 0.001 --ntasks 2")
    tokenmill(f"resume run {LAUNCHER}")

    # After a requeue, the command is still refused in job 7, and is skipped in job 8.
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert LEFT in tokenmill(f"{first} {LAUNCHER}", code=1)
    monkeypatch.setenv("SLURM_JOB_ID", "8")  # a batch script with both commands
    assert "this command is skipped" in tokenmill(f"{first} {LAUNCHER}")


def test_requeued_resume_from_step_does_not_rewind_a_second_time(monkeypatch):
    tokenmill(build_command())
    back = "resume run --from-step 2 --lr 0.001"
    tokenmill(f"{back} --stop-at-step 4")

    # The first start of the command rewinds to step 2. After a requeue it continues from step 4.
    assert "continues from the checkpoint of step 2" in tokenmill(f"{back} {LAUNCHER} --ntasks 2")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert "stays on that branch" in tokenmill(f"{back} {LAUNCHER}")
    assert "continues from the checkpoint of step 4" in tokenmill(f"{back} {LAUNCHER} --ntasks 2")

    # Once job 8 has started another branch, job 7 may not return to its own branch.
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    tokenmill("resume run --from-step 4 --lr 0.002 --stop-at-step 5")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert LEFT in tokenmill(f"{back} {LAUNCHER}", code=1)
    for flags in ("--from-step 2 --lr 0.001 --ntasks 2", "--from-step 2", "--lr 0.001"):
        assert LEFT in tokenmill(f"resume run {flags} {LAUNCHER}", code=1)
    assert "checkpoint of step 5" in tokenmill(f"resume run --ntasks 2 --save-steps 1 {LAUNCHER}")

    monkeypatch.setenv("SLURM_JOB_ID", "8")  # a batch script with both commands
    assert "this command is skipped" in tokenmill(f"{back} {LAUNCHER} --ntasks 2")
    monkeypatch.setenv("SLURM_JOB_ID", "9")  # a new submission may change the branch
    monkeypatch.delenv("SLURM_RESTART_COUNT")
    assert "checkpoint of step 5" in tokenmill(f"resume run --lr 0.001 {LAUNCHER}")


@pytest.mark.parametrize("change", ["edited", pytest.param("deleted", marks=pytest.mark.slow)])
@pytest.mark.parametrize("has_later_command", [pytest.param(True, marks=pytest.mark.slow), False])
def test_requeued_job_does_not_read_an_edited_recipe(monkeypatch, change, has_later_command):
    first = f"{build_command()} --stop-at-step 2"
    commands = [first, "resume run --stop-at-step 4"] if has_later_command else [first]
    for command in commands:
        tokenmill(command)
    begun = folders_of("run")["train"].url
    recipe = Path("pretraining.yaml")
    recipe.write_text(recipe.read_text().replace("0.01", "0.02"))
    if change == "deleted":
        recipe.unlink()

    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    with watching_steps() as steps:
        for command in commands:
            tokenmill(command)
    assert steps == []
    assert folders_of("run")["train"].url == begun


def test_copy_of_an_edited_recipe_finds_the_filter_beside_the_original(monkeypatch):
    Path("project").mkdir()
    Path("project/beside_rules.py").write_text("def judge(document):\n    return True\n")
    Path("texts.jsonl").write_text('{"id": "a", "text": "a text"}\n')
    blocks = [{"kind": "lambda", "function": "beside_rules.py:judge"}]
    job = {
        "entry": "tokenmill.data.pipeline.run",
        "inputs": {"documents": "texts"},
        "config": {"blocks": blocks},
    }
    recipe = Path("project/mine.yaml")
    recipe.write_text(json.dumps({"name": "mine", "inputs": {"texts": "texts.jsonl"}, "jobs": {"keep": job}}))
    command = f"run {recipe} --run-dir run"
    tokenmill(command)
    tokenmill("resume run")
    begun = folders_of("run")["keep"].url

    recipe.write_text("edited")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert "keeps the recipe that it had" in tokenmill(command)
    assert folders_of("run")["keep"].url == begun


@pytest.mark.slow
def test_requeued_job_continues_the_branch_that_another_job_has_made_meanwhile(monkeypatch):
    command = f"{build_command()} --requeue"
    tokenmill(command)
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    tokenmill("resume run --from-step 2 --lr 0.001")
    branch = folders_of("run")["train"].url
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    tokenmill(command)
    assert folders_of("run")["train"].url == branch


SIZES = {
    "gpus": ([GPU_NODES], "", 8, 1, 4000),
    "a node without gpus": ([GPU_NODES, "Nodes=n3 CPU_IDs=0-7 Mem=100 GRES="], "", 8, 1, 4000),
    "cpus of mixed nodes": ([GPU_NODES, CPU_NODES.replace("1-2", "3-4")], "--gpus-per-node 0", 4, 0, 16000),
    "unmanaged memory": ([GPU_NODES.replace("16000", "0")], "", 8, 1, None),
    "typed nodes and memory": ([GPU_NODES], "--nodes 1 --mem 8000", 4, 1, 2000),
    "typed total": ([GPU_NODES], "--gpus 2", 2, 1, 4000),
    "typed cpus": ([GPU_NODES], "--gpus-per-node 0 --ntasks-per-node 2", 4, 0, 8000),
    "no gpus typed": ([CPU_NODES], "--gpus 0 --ntasks-per-node 2", 4, 0, 8000),
    "a job for cpus": ([GPU_NODES], "--set jobs.train.resources.gpus=0", 2, None, 16000),
    "no gpus": ([CPU_NODES], "", 2, None, 16000),
    "off": ([GPU_NODES], "--fill-allocation false", None, None, None),
}


@pytest.mark.slow_except("gpus", "no gpus", "no gpus typed")
@pytest.mark.parametrize(("nodes", "flags", "tasks", "gpus", "megabytes"), SIZES.values(), ids=SIZES)
def test_fill_allocation_sets_tasks_gpus_and_memory_from_the_allocation(
    slurm, nodes, flags, tasks, gpus, megabytes
):
    slurm.node_lines = nodes
    printed = tokenmill(f"{build_command()} --batch-size 16 {FILLING} {flags}")
    expected = {"tasks": tasks, "gpus": gpus, "memory_bytes": megabytes and megabytes * 2**20}
    assert read_resources(printed) == {key: value for key, value in expected.items() if value is not None}


def test_resume_with_fill_allocation_resizes_only_training_with_steps_left(slurm):
    slurm.node_lines = [CPU_NODES]
    tokenmill(f"{build_command()} --stop-at-step 2")
    assert "resources.tasks was" in tokenmill(f"resume run {FILLING}")
    tokenmill("resume run")
    assert read_resources(tokenmill(f"resume run {FILLING}")) == {}
    for flags in ("--steps 8", "--from-step 2", "--from-step 2 --job train"):
        assert "resources.tasks was" in tokenmill(f"resume run {FILLING} {flags}")


@pytest.mark.slow_except("sft")
@pytest.mark.parametrize("kind", ["sft", "lora", "dpo", "grpo", "pretraining"])
def test_run_with_fill_allocation_keeps_progress_when_allocation_size_changes(slurm, kind):
    slurm.node_lines = [CPU_NODES]
    command = build_command(kind)
    tokenmill(f"{command} --stop-at-step 2")
    assert "checkpoint of step 2" in tokenmill(f"{command} {FILLING}")
    assert "checkpoint of step 2" not in tokenmill(f"{command} {FILLING} --lr 0.001")
    tokenmill(command)
    printed = tokenmill(f"{command} {FILLING}")
    assert "is complete, and keeps its 1 rank" in printed
    assert "resources.tasks was" not in printed
    assert "given twice" not in printed
    assert "resources.tasks was" in tokenmill(f"{command} {FILLING} --lr 0.001")


@pytest.mark.slow
def test_run_with_fill_allocation_refuses_a_resize_that_would_restart_training(slurm):
    slurm.node_lines = [CPU_NODES]
    command = f"{build_command('sft')} --sweep train.seed=1,2"
    tokenmill(f"{command} --set jobs.train.stop_at_step=2", code=None)
    assert "would start again from step 1" in tokenmill(f"{command} {FILLING}", code=1)


@pytest.mark.slow
def test_resume_with_fill_allocation_keeps_size_if_resizing_would_restart_training(slurm):
    slurm.node_lines = [CPU_NODES]
    tokenmill(f"{build_command()} --sweep train.seed=1,2 --set jobs.train.stop_at_step=2", code=None)
    assert "a sweep or a custom training job would start again" in tokenmill(f"resume run {FILLING}")
    Path("run/command.json").unlink()
    assert "has not saved its command" in tokenmill(f"resume run {FILLING}")


def test_fill_allocation_requires_a_slurm_allocation(monkeypatch):
    assert "no allocation to fill" in tokenmill(f"{build_command()} --fill-allocation", code=1)
    monkeypatch.delenv("SLURM_JOB_ID")
    assert "found no SLURM allocation" in tokenmill(f"{build_command()} {FILLING}")
    assert "not in an allocation" in tokenmill(
        f"{build_command()} --fill-allocation --executor allocation", 1
    )
