"""Launches that pack many workers into each SLURM job: sizes, batch scripts and status queries."""

import itertools
import math
import re
from dataclasses import replace

import pytest
from entries import lab_site
from limit_checks import check_limits
from typer.testing import CliRunner

from tokenmill.api.placement import PlacementOptions, save_placement
from tokenmill.backends.slurm import executor, queries
from tokenmill.backends.slurm.cluster import limits, nodes
from tokenmill.backends.slurm.commands import client, queue_view
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.backends.slurm.scripts.arithmetic import (
    NodeSize,
    Packing,
    PackingRules,
    pack_workers,
)
from tokenmill.cli import app
from tokenmill.errors import SubmissionError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.driver import Driver, run_recipe
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.control.preview import preview_recipe
from tokenmill.executors.launch import Launch, launches_of
from tokenmill.executors.sites.container import Container
from tokenmill.executors.sites.site import Site
from tokenmill.recipes import load_site
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.run_folder.jobs.sizes import leave_open
from tokenmill.run_folder.jobs.workload import Workload
from tokenmill.run_folder.ledger import JobFolder

GB = 10**9
WHOLE = NodeSize(128, 256 * GB, 4, is_whole=True)
SHARED = replace(WHOLE, is_whole=False)
TOKEN = "0123abcd"


@pytest.fixture
def answers(monkeypatch, tmp_path):
    """SLURM's answers by a word of the command: 40 shared nodes with 16 cores and 4 GPUs."""
    texts = {
        "config": "MaxArraySize = 2\n",
        "partition": "PartitionName=cpu Default=YES ",
        "sinfo": "cpu|16|64000|gpu:4|40|(null)",
    }
    monkeypatch.setenv("PATH", str(tmp_path))  # a query without an answer here must not reach a cluster
    for module in (client, limits, queries, queue_view):
        monkeypatch.setattr(module, "run_client", lambda words, **_: "".join(texts.get(w, "") for w in words))
    monkeypatch.setattr(executor, "submit", lambda *_, **__: "7")
    return texts


def make_recipe(num_shards, config=None, **resources):
    job = Job(
        name="work",
        entry="pool_jobs.run",
        config=config or {"marks": ""},
        sharding=Sharding(mode="count", count=num_shards),
        resources=Resources(**resources),
    )
    return Recipe(name="packed", inputs={}, jobs=(job,))


def make_launch(tmp_path, num_tasks, **resources):
    recipe = make_recipe(num_tasks, **resources)
    graph = lay_out(recipe, str(tmp_path))
    prepare_run(recipe, str(tmp_path), graph, retry_failed=False, is_successor=False)
    return Launch(token=TOKEN, folder=graph["work"].folder, num_tasks=num_tasks)


def test_worker_packing_respects_job_and_node_limits_and_wastes_few_nodes():
    for workers, jobs, per_job in itertools.product(range(1, 900, 7), (1, 3, 14, math.inf), (1, 4, math.inf)):
        packing = pack_workers(workers, 8, jobs, per_job)
        assert packing.workers_per_node <= 8
        assert packing.num_jobs <= jobs
        assert packing.nodes_per_job <= per_job
        assert packing.num_nodes <= 1.05 * math.ceil(workers / 8)
        assert packing.num_workers >= workers or per_job < math.inf
        assert packing.tasks_of_job(packing.num_jobs - 1, workers)


@pytest.mark.parametrize(
    ("rules", "resources", "num_shards", "num_tasks", "packing"),
    [
        ({"node": WHOLE, "max_running": 200}, {}, 90_000, 20_000, Packing(128, 1, 157)),
        ({"node": WHOLE, "max_running": 27}, {}, 90_000, 20_000, Packing(125, 8, 20)),
        ({"node": SHARED, "max_running": 200, "max_queued": 210}, {}, 20_000, 20_000, Packing(125, 4, 40)),
        ({"node": WHOLE, "max_tasks": 256}, {"tasks": 900}, 900, 256, Packing(128, 1, 2)),
        ({"node": WHOLE, "max_tasks": 1000}, {}, 30_000, 1000, Packing(125, 1, 8)),
        ({"node": SHARED, "max_tasks": 50, "max_queued": 100}, {}, 30_000, 50, None),
        ({"node": SHARED, "max_tasks": 300, "max_running": 200}, {}, 30_000, 300, Packing(2, 1, 150)),
        ({"node": SHARED, "max_queued": 2000}, {}, 30_000, 1000, None),
        ({"node": WHOLE}, {"tasks": 130}, 900, 128, Packing(128, 1, 1)),
        ({"node": WHOLE}, {"gpus": 2}, 6, 6, Packing(2, 1, 3)),
        ({"node": WHOLE}, {"memory_bytes": 64 * GB}, 8, 8, Packing(4, 1, 2)),
        ({"node": SHARED, "max_running": 200}, {}, 300, 300, Packing(2, 1, 150)),
        ({"node": SHARED, "is_forced": True}, {}, 8, 8, Packing(8, 1, 1)),
        ({"node": SHARED, "max_running": 200}, {}, 190, 190, None),
        ({"node": SHARED, "max_queued": 10_000}, {}, 90_000, 1000, None),
        ({"node": SHARED}, {}, 90_000, 1000, None),
        ({"node": NodeSize(is_whole=True)}, {}, 8, 8, None),
    ],
)
def test_packing_rules_determine_task_count_and_workers_per_node(
    rules, resources, num_shards, num_tasks, packing
):
    assert PackingRules(**rules).count_tasks(Resources(**resources), num_shards) == num_tasks
    assert PackingRules(**rules).pack(Resources(**resources), num_tasks) == packing


@pytest.mark.parametrize(
    ("key", "text", "site", "is_whole"),
    [
        ("partition", "OverSubscribe=EXCLUSIVE", {}, True),
        ("partition", "Exclusive=NODE OverSubscribe=NO", {}, True),
        ("partition", "Exclusive=USER", {}, False),
        ("partition", "OverSubscribe=EXCLUSIVE", {"whole_nodes": False}, False),
        ("config", "SelectType = select/linear", {}, True),
        ("config", "", {"flags": {"exclusive": True}}, True),
        ("config", "", {"flags": {"exclusive": "user"}}, False),
    ],
)
def test_whole_node_allocation_is_detected_from_slurm_or_site_settings(answers, key, text, site, is_whole):
    answers[key] += text
    size = nodes.node_size(Site(name="s", **site), limits.ClusterFacts(), Resources())
    assert size == NodeSize(16, 64_000 * 2**20, 4, is_whole)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("site", "resources", "patterns"),
    [
        ({"whole_nodes": True}, {}, ["cpus-per-task=14", "mem=60000M", "B:USR1", "workers 12 "]),
        ({"whole_nodes": True, "flags": {"hint": "nomultithread"}}, {}, ["cpus-per-task=7", "workers 6 "]),
        ({"whole_nodes": True, "flags": {"mem": ""}}, {}, [r"\A(?!.*--mem)"]),
        ({"whole_nodes": True, "packing": "never"}, {}, ["executors.worker"]),
        ({"packing": "always", "flags": {"mem": "10G"}}, {}, ["mem=51200M", "first-task 20 .*workers 5 "]),
        ({"packing": "always", "flags": {"gres": "gpu:2"}}, {"gpus": 1}, ["workers 2 "]),
        (
            {"max_jobs": 2},
            {"gpus": 1},
            [
                "nodes=6",
                "gpus-per-task=4",
                "SBATCH --no-kill",
                "signal=USR1",
                "bad-exit=0 --no-kill --wait=0",
            ],
        ),
        (
            {"whole_nodes": True, "container": Container(runtime="pyxis", image="a#b")},
            {},
            [
                "signal=USR1",
                "-u SLURM_CPUS_PER_TASK .*srun (?!.*cpus-per-task).*container-image.*packing.pool",
            ],
        ),
    ],
)
def test_packed_batch_script_requests_only_resources_a_node_can_provide(
    answers, tmp_path, site, resources, patterns
):
    answers["node"] = "NodeName=n1 CPUEfctv=14 CPUTot=16 MemSpecLimit=4000 ThreadsPerCore=2 Partitions=cpu"
    script = SlurmExecutor(Site(name="s", **site)).preview(make_launch(tmp_path, 24, **resources))[-1]
    assert [pattern for pattern in patterns if not re.search(pattern, script, re.DOTALL)] == []


@pytest.mark.not_quick
def test_packed_job_with_90000_shards_can_be_planned_without_slurm(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    site = Site(name="s", whole_nodes=True, cores_per_node=128, max_jobs=200)
    [preview] = preview_recipe(make_recipe(90_000), str(tmp_path), SlurmExecutor(site, only_look=True))
    assert (preview.tasks, preview.arrays) == (20_000, (157,))


def test_new_executor_recovers_worker_states_of_a_packed_launch(answers, tmp_path):
    submitted = make_launch(tmp_path, 47)
    SlurmExecutor(Site(name="s", whole_nodes=True)).launch(submitted)
    [launch] = launches_of(JobFolder(submitted.folder.url))
    other = SlurmExecutor(Site(name="s", packing="never"))
    name = f"{tmp_path.name}.work-{TOKEN}"
    answers["squeue"] = f"{name}-c0|0\n{name}-c1|0\n"
    assert other.tasks_left(launch) == {*range(16), *range(32, 47)}
    answers["squeue"] = f"{name}-c0|Priority\n{name}-c1|Priority\n"
    assert other.pending([launch]) == {(TOKEN, "Priority"): 31}
    answers["sacct"] = f"7_0|{name}-c0|PREEMPTED|0:0\n7_0.batch|batch|OUT_OF_MEMORY|0:125\n"
    assert other.ends(launch) == {"7_0": "preempted"}


@pytest.mark.parametrize(("key", "size"), [("cpus", 16), ("gpus", 4), ("memory_bytes", 64_000 * 2**20)])
def test_a_worker_larger_than_a_node_is_refused(answers, key, size):
    policy = SlurmExecutor(Site(name="s", partition="cpu")).limit_policy
    with pytest.raises(SubmissionError, match=f"--set jobs.work.resources.{key}={size};"):
        check_limits(policy, make_recipe(1, **{key: size + 1}).jobs)
    assert check_limits(policy, make_recipe(1, **{key: size}).jobs) == []


@pytest.mark.parametrize(("flags", "cap"), [({}, 5 * GB), ({"mem": ""}, 5 * GB), ({"mem": "1G"}, 2 * GB)])
def test_memory_cap_of_a_job_without_a_memory_request_follows_the_whole_node(answers, flags, cap):
    site = Site(name="s", whole_nodes=True, memory_bytes_per_node=5 * GB, flags=flags)
    assert (
        ExecutorAdapter(SlurmExecutor(site)).bound_resources(make_recipe(1).jobs[0]).max_memory_bytes == cap
    )


@pytest.mark.slurm
@pytest.mark.parametrize("max_jobs", [0, 2])
def test_packed_workers_finish_on_real_slurm_in_one_launch_after_one_is_killed(
    real_slurm, tmp_path, max_jobs
):
    (tmp_path / "marks").mkdir()
    # Another worker could finish the shard, and so the run, before the pool has recorded the death.
    config = {"together": 4, "fault": "dies_once", "run_dir": str(tmp_path / "run")}
    recipe = make_recipe(4, {"marks": str(tmp_path / "marks"), **config})
    site = replace(lab_site(), packing="always", cores_per_node=2, max_jobs=max_jobs)
    run_recipe(recipe, str(tmp_path / "run"), SlurmExecutor(site))
    folder = lay_out(recipe, str(tmp_path / "run"))["work"].folder
    assert len(launches_of(folder)) == 1
    assert len({record["scheduler_id"] for record in folder.attempts()}) == (1 if max_jobs else 2)
    assert [record["class"] for record in folder.attempts() if record["outcome"] == "lost"] == ["killed"]


@pytest.mark.parametrize(
    ("text", "max_tasks", "limit"),
    [
        ("partition: cpu", 1000, None),
        ("max_tasks: 1000", 1000, 1000),
        ("max_tasks: 50", 50, 50),
        ("max_tasks: 50\nmax_packed_workers: 6400", 50, 6400),
    ],
)
def test_a_given_max_tasks_limits_packed_workers(tmp_path, text, max_tasks, limit):
    (tmp_path / "site.yaml").write_text(text)
    site = load_site(str(tmp_path / "site.yaml"))
    assert (site.max_tasks, site.worker_limit) == (max_tasks, limit)


@pytest.mark.parametrize("text", ["", "max_tasks: 1000", "max_tasks: 50", "max_packed_workers: 6400"])
def test_saved_and_printed_copies_of_a_site_keep_its_worker_limit(tmp_path, text):
    path = tmp_path / "site.yaml"
    path.write_text(f"notify: ['https://hooks.example/a']\n{text}")
    save_placement(str(tmp_path / "run"), PlacementOptions(executor="slurm", site=str(path)))
    (tmp_path / "shown.yaml").write_text(CliRunner().invoke(app, ["site", str(path)]).stdout)
    for copy in (tmp_path / "shown.yaml", tmp_path / "run/code/site/site.yaml"):
        assert load_site(str(copy)).worker_limit == load_site(str(path)).worker_limit
        assert ("max_packed_workers" in copy.read_text()) == ("max_packed_workers" in text)
    assert '"max_tasks"' in CliRunner().invoke(app, ["site", str(path), "--json"]).stdout


@pytest.mark.parametrize(("limit", "is_packed"), [(50, False), (98, True), (5000, True)])
def test_workers_are_packed_when_max_tasks_exceeds_the_queue_limit(limit, is_packed):
    rules = PackingRules(node=NodeSize(128), max_launch_jobs=50, max_tasks=limit, max_queued=100)
    assert rules.count_tasks(Resources(), 10_000) == limit
    assert bool(rules.pack(Resources(), limit)) == is_packed


@pytest.mark.not_quick
@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.parametrize(("layout", "workload"), [("array", None), ("array", Workload()), ("gang", None)])
@pytest.mark.parametrize(("shown", "stated"), [("MaxTime=00:20:00", 0), ("", 1200)])
def test_default_time_is_capped_to_the_cluster_maximum_but_explicit_time_is_not(
    answers, tmp_path, shown, stated, layout, workload, is_written
):
    answers["partition"] += shown
    job = replace(make_recipe(1, tasks=1).jobs[0], layout=layout)
    job = leave_open(job, workload, {"time_seconds"} if is_written else set())
    recipe = Recipe(name="timed", inputs={}, jobs=(job,))
    slurm = SlurmExecutor(Site(name="s", max_time_seconds=stated))
    assert bool(slurm.check_requests([job])) == is_written
    flag = "--time=60\n" if is_written else "--time=20\n"
    assert flag in preview_recipe(recipe, str(tmp_path), slurm)[0].scripts[0]
    graph = lay_out(recipe, str(tmp_path))
    prepare_run(recipe, str(tmp_path), graph, retry_failed=False, is_successor=False)
    Driver(graph, slurm).tick()
    assert flag in next(tmp_path.rglob("chunk0.sbatch")).read_text()


@pytest.mark.parametrize("partition", ["", "cpu"])
def test_gpu_job_is_reported_or_rejected_on_a_cluster_without_gpus(answers, partition):
    answers["sinfo"] = "cpu|16|64000|(null)|40|(null)"
    site = Site(name="s", partition=partition)
    policy = SlurmExecutor(site).limit_policy
    jobs = make_recipe(1, gpus=1).jobs
    assert "SLURM shows none" in check_limits(policy, jobs)[0]
    assert check_limits(policy, jobs)
    answers["config"] += "GresTypes = (null)\n"
    with pytest.raises(SubmissionError, match=r"--set jobs\.work\.resources\.gpus=0"):
        check_limits(policy, jobs)
    assert not check_limits(policy, make_recipe(1, gpus=0).jobs)
    assert not check_limits(SlurmExecutor(replace(site, flags={"gpus-per-task": ""})).limit_policy, jobs)


def test_limit_messages_use_the_singular_for_one_task(answers):
    lines = SlurmExecutor(Site(name="s", max_tasks=1, max_array_size=1)).limits()
    assert [line.split(":")[0] for line in lines] == [
        "at most 1 task per launch of a job",
        "at most 1 task in an array",
    ]


@pytest.mark.parametrize("plugin", ["(null)", "lua"])
def test_default_partition_limits_apply_unless_a_job_submit_plugin_is_configured(answers, plugin, caplog):
    warn_once.cache_clear()
    answers["config"] += f"JobSubmitPlugins = {plugin}\n"
    answers["partition"] += "MaxTime=00:10:00\nPartitionName=gpu"
    answers["sinfo"] = "cpu|16|64000|(null)|40|(null)\ngpu|16|64000|gpu:a100:no_consume:4|4|(null)"
    policy = SlurmExecutor(Site(name="s")).limit_policy
    job = leave_open(make_recipe(1, gpus=1).jobs[0], None, set())
    is_default = plugin == "(null)"
    assert ("SLURM shows none" in "".join(check_limits(policy, [job]))) == is_default
    assert policy.fit_default_time(job).resources.time_seconds == (600 if is_default else 3600)
    assert ("ask for 10 min, not 60" in caplog.text) == is_default


@pytest.mark.parametrize(("other", "stated"), [("MaxTime=00:30:00", 0), ("", 1800)])
def test_default_time_with_a_submit_plugin_is_capped_to_the_cluster_wide_maximum(answers, other, stated):
    answers["config"] += "JobSubmitPlugins = lua\n"
    answers["partition"] += f"MaxTime=00:10:00\nPartitionName=long {other}"
    policy = SlurmExecutor(Site(name="s", max_time_seconds=stated)).limit_policy
    job = leave_open(make_recipe(1).jobs[0], None, set())
    assert policy.fit_default_time(job).resources.time_seconds == 1800
