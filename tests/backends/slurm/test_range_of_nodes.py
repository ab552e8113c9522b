"""``--nodes MIN-MAX``: the request, the plan, and restarts on fewer nodes."""

import pytest
from entries import SUPPORT
from made_up_allocation import MadeUpAllocation
from run_folders import attempts

import tokenmill
from tokenmill import storage
from tokenmill.backends.slurm.allocation.executor import AllocationExecutor
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.backends.slurm.header import node_range
from tokenmill.errors import ConfigError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.launch import Launch, new_token
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.tokens.shards import ShardWriter


def make_recipe(config=None, **resources):
    job = Job(
        name="gang",
        entry="gang_entries.faulty",
        config=config or {},
        layout="gang",
        sharding=Sharding(mode="whole"),
        resources=Resources(tasks=2, tasks_per_node=1, max_nodes=8, memory_bytes=200_000_000, **resources),
    )
    return Recipe(name="range", inputs={}, jobs=(job,))


@pytest.mark.usefixtures("fake_slurm")
@pytest.mark.slow_except("any")
@pytest.mark.parametrize(("task_multiple", "ranks_left"), [(1, 3), (2, 2)], ids=["any", "pairs"])
def test_gang_starts_on_the_granted_nodes_and_continues_without_a_faulty_one(
    tmp_path, task_multiple, ranks_left
):
    site = Site(name="lab", poll_seconds=0.1, settle_seconds=0.1, variables={"PYTHONPATH": str(SUPPORT)})
    run_recipe(make_recipe({"fault": "ecc"}, task_multiple=task_multiple), str(tmp_path), SlurmExecutor(site))
    records = attempts(tmp_path, "gang")
    done_hosts = {record["host"] for record in records if record["outcome"] == "done"}
    assert len(records) == 4 + ranks_left  # the fake cluster has four nodes
    assert len(done_hosts - {"n4"}) == ranks_left
    assert len({record["scheduler_id"] for record in records}) == 1


def test_gang_in_an_allocation_takes_the_nodes_that_are_left(tmp_path, monkeypatch):
    MadeUpAllocation(monkeypatch).node_lines = ["Nodes=n[1-5] CPU_IDs=0-7 Mem=16000 GRES="]
    recipe = make_recipe(task_multiple=2)
    nodes = lay_out(recipe, str(tmp_path))
    prepare_run(recipe, str(tmp_path), nodes, retry_failed=False, is_successor=False)
    executor = AllocationExecutor(Site(name="s"))
    launch = Launch(token=new_token(), folder=nodes["gang"].folder, num_tasks=2)
    assert executor.fit(launch).num_tasks == 4
    del executor.held.nodes["n4"], executor.held.nodes["n5"]
    assert executor.fit(launch).num_tasks == 2


def plan(tmp_path, **flags):
    writer = ShardWriter(vocab_size=128_256, tokenizer_sha256="0" * 64, end_id=0)
    writer.add([1] * 20_000)
    with storage.create(str(tmp_path / "a.tokens")) as file:
        writer.write(file)
    writer.add([2] * 20_000)
    with storage.create(str(tmp_path / "b.tokens")) as file:
        writer.write(file)
    return tokenmill.plan(
        "llama-8b",
        data=tmp_path / "a.tokens",
        heldout=tmp_path / "b.tokens",
        run_dir=tmp_path / "run",
        **flags,
    )


def test_plan_asks_for_the_range_that_the_layout_can_use_and_shows_both_ends(tmp_path):
    planned = plan(tmp_path, site="example", nodes="4-9", gpus_per_node=4, tp=2, pp=4, cp=1)
    header = [line for line in planned.jobs["train"].scripts[0].splitlines() if line.startswith("#SBATCH")]
    assert {"#SBATCH --nodes=4-8", "#SBATCH --gpus-per-node=4", "#SBATCH --no-kill"} <= set(header)
    assert not any("--ntasks" in line or "--gpus-per-task" in line for line in header)
    lower, upper = planned.estimates["train"]["node_range"]
    assert (lower["ranks"], upper["ranks"]) == (16, 32)
    assert lower["seconds"] / 2 <= upper["seconds"] < lower["seconds"]
    assert planned.summary["node_range"] == {"job": "train", "ends": [lower, upper]}


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"nodes": "8-4", "gpus_per_node": 8}, "not a valid count of nodes"),
        ({"nodes": "4-8", "gpus": 32}, "contradicts a range of nodes"),
    ],
)
def test_range_that_cannot_be_meant_is_refused(tmp_path, flags, message):
    with pytest.raises(ConfigError, match=message):
        plan(tmp_path, site="example", **flags)


@pytest.mark.parametrize(
    ("submit_line", "expected"),
    [("sbatch a.sbatch", (2, 4)), ("sbatch -N4-8 a.sbatch", (4, 8)), ("sbatch --nodes 3 a.sbatch", None)],
)
def test_command_line_of_sbatch_overrides_the_range_in_the_header(
    tmp_path, monkeypatch, submit_line, expected
):
    (tmp_path / "a.sbatch").write_text("#!/bin/bash\n#SBATCH --nodes=2-4\ntrue\n")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(node_range, "run_client", lambda *_, **__: f"{submit_line}\n")
    assert node_range.find_node_range(str(tmp_path / "a.sbatch"), "") == expected
    assert node_range.find_node_range(str(tmp_path / "a.sbatch"), "", is_submitted=False) == (2, 4)
