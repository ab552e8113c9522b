"""Resource requests, checked against realistic node sizes and the limits of a site.

``tools.faults.real_size`` makes such requests to a real SLURM.
"""

import functools
import re
import subprocess
from dataclasses import replace

import pytest
from limit_checks import check_limits

from tokenmill import recipes
from tokenmill.api.admission import AdmissionOptions, admit_run, check_run
from tokenmill.backends.slurm.commands import client
from tokenmill.backends.slurm.commands.headers import parse_headers
from tokenmill.backends.slurm.controller import sample_header
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, QueueFullError, SubmissionError
from tokenmill.executors.control.preview import preview_recipe
from tokenmill.executors.demands import JobSize
from tokenmill.executors.planning.forecast import granted_resources
from tokenmill.executors.planning.shortages import (
    describe_refusals,
    describe_shortages,
    describe_unchecked_scratch,
)
from tokenmill.executors.sites.section import SiteSection, TimeTier
from tokenmill.executors.sites.site import Site, site_file_values
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import GangPart, Job, Recipe, Resources, Sharding
from tokenmill.run_folder.jobs.workload import InputCost, Workload

GB = 10**9
MB = 2**20
HOUR = 3600
SITE = Site(name="s", share_allocations="never")
FRONTIER = replace(
    SITE,
    whole_nodes=True,
    cores_per_node=56,
    max_time_seconds=2 * HOUR,
    max_time_by_nodes=(TimeTier(min_nodes=184, seconds=12 * HOUR), TimeTier(min_nodes=92, seconds=6 * HOUR)),
    max_queued_jobs=100,
)


@pytest.fixture(autouse=True)
def answers(monkeypatch, tmp_path):
    """The answers of SLURM by a word of the question; at first it shows no partition."""
    texts = {"config": "MaxArraySize = 1001\n"}

    def run(words, **_):
        return subprocess.CompletedProcess(words, 0, next((texts[w] for w in words if w in texts), ""), "")

    monkeypatch.setattr(subprocess, "run", run)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.txt").write_text("a\n" * 500)
    warn_once.cache_clear()
    return texts


@pytest.fixture
def whole_nodes(answers):
    answers["partition"] = "PartitionName=cpu Default=YES OverSubscribe=EXCLUSIVE MaxTime=12:00:00"
    answers["--format=%R|%c|%m|%G"] = "cpu|128|229376|gpu:4"
    answers["--format=%R|%c|%m|%G|%D|%f"] = "cpu|128|229376|gpu:4|100|(null)"
    return answers


def gang(**resources):
    return Job(name="a", entry="entries.gang", layout="gang", resources=Resources(**resources))


def array(hours=0.0, memory_bytes=GB):
    """Return a job whose one shard has this need."""
    return Job(
        name="a",
        entry="entries.upper",
        inputs={"lines": "text"},
        sharding=Sharding(mode="whole"),
        workload=Workload(seconds_per_gb=hours * HOUR * 1e6, memory_bytes=memory_bytes),
        sized=("memory_bytes", "time_seconds"),
    )


def alone(job):
    return Recipe(name="r", inputs={"text": ("a.txt",)}, jobs=(job,))


def headers(job, site):
    [preview] = preview_recipe(alone(job), "run", SlurmExecutor(site, only_look=True))
    return parse_headers(preview.scripts[0])


@pytest.mark.usefixtures("whole_nodes")
@pytest.mark.parametrize(
    ("job", "site", "nodes"),
    [
        (gang(tasks=1, memory_bytes=6 * GB), {}, ["1"]),
        (gang(tasks=8, gpus=1, memory_bytes=100 * GB, spare_nodes=1), {}, ["5"]),
        (gang(tasks=5, memory_bytes=100 * GB), {}, ["3"]),
        (gang(tasks=8), {"flags": {"nodes": "4", "ntasks-per-node": "2"}}, ["4"]),
        (gang(tasks=9, parts=(GangPart(ranks=1), GangPart(ranks=8, gpus=1))), {}, ["1", "2"]),
        (gang(tasks=8, memory_bytes=100 * GB), {"flags": {"ntasks": "8"}}, ["4"]),
        (gang(tasks=8, memory_bytes=100 * GB), {"flags": {"nodes": "1-8"}}, ["4-8"]),
        (gang(tasks=1, memory_bytes=100 * GB), {"flags": {"ntasks": "8"}}, ["1"]),
        (array(), {}, ["1"]),
        (array(), {"packing": "never"}, ["1"]),
    ],
)
def test_whole_node_jobs_request_memory_per_node_instead_of_per_cpu(job, site, nodes):
    found = headers(job, replace(SITE, **site))
    assert [flags["nodes"] for flags in found] == nodes
    assert {(flags["mem"], flags.get("mem-per-cpu")) for flags in found} == {("229376M", None)}


def test_gang_job_requests_only_the_memory_it_needs_when_max_mem_per_cpu_is_set(whole_nodes):
    whole_nodes["config"] += "MaxMemPerCPU = 2000"
    assert headers(gang(tasks=3, memory_bytes=1000 * MB), SITE)[0]["mem"] == "3000M"
    on_two_nodes = replace(SITE, flags={"nodes": "2"})
    assert headers(gang(tasks=3, memory_bytes=1000 * MB), on_two_nodes)[0]["mem"] == "2000M"


def test_memory_is_requested_through_extra_cores_when_the_site_forbids_memory_flags():
    [flags] = headers(array(memory_bytes=50 * GB), recipes.load_site("jean-zay"))
    assert flags["cpus-per-task"] == "13"
    assert not {"mem", "mem-per-cpu"} & flags.keys()


def test_shared_allocation_also_requests_extra_cores_to_get_its_memory():
    first = array(hours=0.1, memory_bytes=50 * GB)
    recipe = replace(alone(first), jobs=(first, replace(array(hours=0.1), name="b", after=("a",))))
    site = replace(recipes.load_site("jean-zay"), share_allocations="always")
    preview, _ = preview_recipe(recipe, "run", SlurmExecutor(site, only_look=True))
    assert preview.group
    assert parse_headers(preview.scripts[0])[0]["cpus-per-task"] == "13"


@pytest.mark.parametrize("site", ["jean-zay", "tacc", "lumi"])
def test_memory_request_above_the_node_memory_of_the_site_is_rejected(site):
    executor = SlurmExecutor(recipes.load_site(site))
    with pytest.raises(SubmissionError, match="each task of a is expected to need 250"):
        admit_run(alone(array(memory_bytes=250 * GB)), "run", executor, AdmissionOptions())


def test_site_flag_that_grants_less_memory_or_time_than_needed_is_reported():
    executor = SlurmExecutor(replace(SITE, flags={"mem": "4G", "time": "60"}))
    assert not describe_shortages(array(memory_bytes=4 * GB), JobSize(seconds=HOUR), executor)
    memory, time = describe_shortages(array(memory_bytes=5 * GB), JobSize(seconds=2 * HOUR), executor)
    assert "raise or remove the flag" in memory
    check = check_run(
        alone(array(memory_bytes=5 * GB)), "run", executor, AdmissionOptions(), is_dry_run=False
    )
    assert not check.refusals
    assert not check.risks
    assert "the flag time of site s" in time


@pytest.mark.usefixtures("whole_nodes")
def test_shard_longer_than_partition_time_limit_is_rejected_unless_user_sets_the_time():
    def admit(job):
        check = check_run(alone(job), "run", SlurmExecutor(SITE), AdmissionOptions(), is_dry_run=False)
        check.raise_refusals()
        return check.risks

    assert not admit(array(hours=11))
    with pytest.raises(SubmissionError, match=r"30 h.*partition cpu allows 12 h.*time_seconds=43200"):
        admit(array(hours=30))
    assert not admit(replace(array(hours=30), sized=(), resources=Resources(time_seconds=43_200)))


@pytest.mark.parametrize(("max_shards", "fix"), [(16, "in 4 parts"), (64, "target_bytes=100,")])
def test_smaller_shards_are_suggested_only_if_the_job_can_be_split_further(max_shards, fix):
    job = replace(array(), sharding=Sharding(), workload=Workload(max_shards=max_shards))
    size = JobSize(input_bytes=6400, num_shards=16, seconds=16 * 19 * HOUR)
    [line] = describe_shortages(job, size, SlurmExecutor(recipes.load_site("alps")))
    assert fix in line


@pytest.mark.parametrize(("num_nodes", "minutes"), [(91, 120), (92, 360), (184, 720)])
def test_resumable_gang_job_is_split_at_the_time_limit_for_its_node_count(num_nodes, minutes, caplog):
    asked = {"tasks": num_nodes, "cpus": 56, "time_seconds": 48 * HOUR}
    check = SlurmExecutor(FRONTIER).check_requests
    assert f"site s allows {minutes} min" in check([gang(**asked)])[0]
    assert headers(gang(**asked), FRONTIER)[0]["time"] == "2880"
    assert not check([gang(**asked, segments=2)])
    assert headers(gang(**asked, segments=2), FRONTIER)[0]["time"] == str(minutes)
    assert f"split into submissions of {minutes} min" in caplog.text


def test_array_and_controller_jobs_respect_the_time_limit_in_the_site_file():
    assert [headers(array(hours), FRONTIER)[0]["time"] for hours in (0.1, 1.5)] == ["60", "120"]
    assert parse_headers(sample_header(SlurmExecutor(FRONTIER)))[0]["time"] == "120"
    elsewhere = replace(FRONTIER, controllers=SiteSection(partition="service"))
    assert parse_headers(sample_header(SlurmExecutor(elsewhere)))[0]["time"] == "1440"


def test_site_max_queued_jobs_counts_all_queued_jobs_of_the_user(answers):
    wide = replace(array(), sharding=Sharding(mode="count", count=20_000))
    assert int(headers(wide, FRONTIER)[0]["array"].partition("%")[2]) <= 25
    answers["squeue"] = "other|lab|normal\n" * 97
    policy = SlurmExecutor(FRONTIER).limit_policy
    policy.keep_slot("#SBATCH --array=0-2", Resources())
    with pytest.raises(QueueFullError, match="site s allows 100 jobs"):
        policy.keep_slot("#SBATCH --array=0-3", Resources())
    policy.keeps_slot = True
    with pytest.raises(QueueFullError, match="next controller"):
        policy.keep_slot("#SBATCH --array=0-2", Resources())


def test_site_time_and_queue_limits_are_validated_and_saved_only_when_set():
    assert build(Site, site_file_values(FRONTIER), "site") == FRONTIER
    assert not {"max_time_seconds", "max_time_by_nodes", "max_queued_jobs"} & site_file_values(SITE).keys()
    with pytest.raises(ConfigError, match="max_time_seconds: 43200"):
        SiteSection(max_time_seconds=12)


def test_gang_job_that_may_run_on_shared_nodes_requests_only_the_memory_it_needs(whole_nodes):
    whole_nodes["partition"] += "\nPartitionName=shared OverSubscribe=NO MaxTime=12:00:00"
    [flags] = headers(gang(tasks=1, memory_bytes=1000 * MB), replace(SITE, partition="shared,cpu"))
    assert flags["mem"] == "1000M"


def test_fixed_cpus_per_task_that_yield_too_little_memory_are_reported():
    flags = {"mem-per-cpu": False, "cpus-per-task": "2"}
    site = replace(SITE, flags=flags, cores_per_node=40, memory_bytes_per_node=160 * GB)
    assert not describe_shortages(array(memory_bytes=8 * GB), JobSize(), SlurmExecutor(site))
    [line] = describe_shortages(array(memory_bytes=9 * GB), JobSize(), SlurmExecutor(site))
    assert "raise or remove the flag" in line


@pytest.mark.usefixtures("whole_nodes")
def test_a_long_shard_is_not_refused_if_cores_or_a_reservation_may_save_it():
    size = JobSize(seconds=30 * HOUR)
    threaded = replace(array(), resources=Resources(cpus=4))
    assert not describe_refusals(threaded, size, SlurmExecutor(SITE))
    assert "only one of its 4 cores" in describe_shortages(threaded, size, SlurmExecutor(SITE))[0]
    reserved = replace(SITE, flags={"reservation": "x", "time": "2880"})
    assert not describe_refusals(array(), size, SlurmExecutor(reserved))


def test_submitted_job_is_found_in_the_queue_after_sbatch_loses_its_connection(answers, monkeypatch):
    def lose_answer(_):
        raise SubmissionError("sbatch failed", got="Batch job submission failed: Connection reset by peer")

    monkeypatch.setattr(client, "_sbatch", lose_answer)
    answers["squeue"] = "17|PENDING|None\n"
    assert client.submit("name", "script", "a") == "17"


@pytest.mark.usefixtures("whole_nodes")
def test_site_ntasks_flag_does_not_apply_to_a_single_rank_job():
    [flags] = headers(gang(tasks=1, cpus=128), replace(SITE, flags={"ntasks": "4"}))
    assert (flags["nodes"], flags["ntasks"]) == ("1", "1")


@pytest.mark.parametrize("partition", ["", "cpu"])
def test_node_count_check_is_skipped_only_if_a_submit_plugin_chooses_the_partition(whole_nodes, partition):
    whole_nodes["config"] += "JobSubmitPlugins = lua\n"
    site = replace(SITE, partition=partition, flags={"nodes": "101"})
    problems = check_limits(SlurmExecutor(site).limit_policy, [gang(tasks=101, cpus=128)])
    assert ("lower the flag nodes" in "".join(problems)) == bool(partition)


@pytest.mark.usefixtures("whole_nodes")
def test_controller_job_with_max_queued_jobs_of_one_fails_with_advice_to_raise_it():
    with pytest.raises(SubmissionError, match="raise max_queued_jobs"):
        SlurmExecutor(replace(SITE, max_queued_jobs=1)).limit_policy.check_controller("job")


@pytest.mark.usefixtures("whole_nodes")
def test_gang_job_needing_more_nodes_than_the_partition_has_is_reported():
    describe = functools.partial(check_limits, SlurmExecutor(SITE).limit_policy)
    assert not describe([gang(tasks=100, cpus=128)])
    assert "101 nodes, but partition cpu has 100" in describe([gang(tasks=101, cpus=128)])[0]


def test_default_time_with_a_submit_plugin_respects_the_limit_for_the_node_count(whole_nodes):
    whole_nodes["config"] += "JobSubmitPlugins = lua\n"
    tiers = (TimeTier(min_nodes=4, seconds=2 * HOUR),)
    policy = SlurmExecutor(Site(name="s", max_time_seconds=1800, max_time_by_nodes=tiers)).limit_policy
    jobs = [replace(gang(tasks=tasks, cpus=128), sized=("time_seconds",)) for tasks in (3, 4)]
    assert [policy.fit_default_time(job).resources.time_seconds for job in jobs] == [1800, HOUR]


def sorting(*settings):
    """Return the job `sort` of `code`, and a size with shards of 1 GB."""
    recipe = recipes.load_recipe("code", settings, need_inputs=False)
    return next(job for job in recipe.jobs if job.name == "sort"), JobSize(
        input_bytes=500 * GB, num_shards=500
    )


@pytest.mark.not_quick
@pytest.mark.usefixtures("whole_nodes")
def test_the_scratch_space_of_all_tasks_of_a_node_is_checked():
    small = SlurmExecutor(replace(SITE, cpu_jobs=SiteSection(scratch_bytes_per_node=200 * GB)))
    [line] = describe_refusals(*sorting(), small)
    assert "for 120 of these tasks" in line
    fixes = re.findall(r"--set (\S+)", line)
    assert fixes[0] == "jobs.sort.resources.cpus=4"
    assert [describe_shortages(*sorting(fix), small) for fix in fixes] == [[], []]
    assert not describe_shortages(*sorting(), SlurmExecutor(replace(SITE, scratch_bytes_per_node=600 * GB)))
    assert not describe_unchecked_scratch(*sorting(), small)
    assert "600 GB in a node's TMPDIR" in describe_unchecked_scratch(*sorting(), SlurmExecutor(SITE))[0]
    with pytest.raises(SubmissionError, match="TMPDIR"):
        admit_run(alone(gang(tasks=4, scratch_bytes=60 * GB)), "run", small, AdmissionOptions())


@pytest.mark.not_quick
@pytest.mark.usefixtures("whole_nodes")
def test_in_memory_scratch_space_is_added_to_the_memory_request():
    executor = SlurmExecutor(replace(SITE, scratch_in_memory=True))
    assert granted_resources(*sorting(), SlurmExecutor(SITE)).memory_bytes == 2 * GB
    assert granted_resources(*sorting(), executor).memory_bytes == 6 * GB
    assert not describe_shortages(*sorting(), executor) + describe_unchecked_scratch(*sorting(), executor)
    for setting in (f"memory_bytes={2 * GB}", f"scratch_bytes={300 * GB}"):
        [line] = describe_shortages(*sorting(f"jobs.sort.resources.{setting}"), executor)
        assert "TMPDIR, which is in memory" in line


@pytest.mark.usefixtures("whole_nodes")
def test_secondary_input_adds_to_estimated_time_memory_and_output_size(tmp_path):
    (tmp_path / "index.txt").write_text("a" * 9000)
    cost = InputCost(seconds_per_gb=1e9, memory_per_byte=1e6, outputs={"out": 1})
    workload = Workload(seconds_per_gb=1e9, memory_bytes=GB, outputs={"out": 2}, other_inputs={"index": cost})
    job = replace(array(), inputs={"lines": "text", "index": "index"}, workload=workload)
    recipe = Recipe(name="r", inputs={"text": ("a.txt",), "index": ("index.txt",)}, jobs=(job,))
    [preview] = preview_recipe(recipe, "run", SlurmExecutor(SITE))
    assert (preview.size.seconds, preview.size.outputs) == (10_000, {"out": 11_000})
    granted = granted_resources(job, preview.size, SlurmExecutor(SITE))
    assert (granted.memory_bytes, granted.time_seconds) == (10 * GB, 9 * HOUR)
    assert Workload(**job.recorded()["workload"]) == workload
    plain = array().recorded()  # frozen code of earlier releases reads it
    assert not {"other_inputs", "scratch_per_byte", "scratch_bytes"} & {
        *plain["workload"],
        *plain["resources"],
    }
