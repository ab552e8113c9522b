"""Gangs on a real SLURM with a faulty node: restarts inside the allocation, spare nodes, exclusions."""

import json
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
from entries import SUPPORT
from run_folders import attempts

from tokenmill.backends.slurm.commands.queued import update_exclusions
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.backends.slurm.supervisor.allocation import check_nodes
from tokenmill.errors import JobError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.nodes.exclusions import excluded_nodes, read_exclusions
from tokenmill.executors.sites.hostlist import expand_hostlist
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding

pytestmark = [pytest.mark.slurm, pytest.mark.usefixtures("real_slurm")]
SITE = Site(name="lab", poll_seconds=0.2, settle_seconds=0.2, variables={"PYTHONPATH": str(SUPPORT)})


def run_gang(run, config, site=SITE, layout="gang", **resources):
    shape = {"tasks": 2, "tasks_per_node": 1} if layout == "gang" else {}
    job = Job(
        name="gang",
        entry="gang_entries.faulty",
        config=config,
        layout=layout,
        sharding=Sharding(mode="whole"),
        resources=Resources(memory_bytes=200_000_000, **shape, **resources),
    )
    run_recipe(Recipe(name="faulty", inputs={}, jobs=(job,)), str(run), SlurmExecutor(site))


def slurm(*words):
    return subprocess.run(words, capture_output=True, text=True, check=True, timeout=60).stdout.strip()


def faulty_node(run: Path) -> str:
    return json.loads(next(run.glob("jobs/*/faulty-node.json")).read_text())


def last_hosts(run: Path) -> set[str]:
    return {json.loads(path.read_text()) for path in run.glob("latest/gang/hosts/*.json")}


def job_ids(run: Path) -> set[str]:
    return {record["scheduler_id"] for record in attempts(run, "gang")}


def kinds(run: Path) -> list[str]:
    return sorted(event.kind for event in read_events(str(run)).values())


@pytest.mark.slow_except("ecc", "slow")
@pytest.mark.parametrize(
    ("fault", "num_attempts", "events"),
    [
        pytest.param("ecc", 2, ["excluded_node", "restart"], id="ecc"),
        pytest.param("slow", 2, ["excluded_node", "restart", "straggler"], id="slow"),
        pytest.param("bug", 3, ["excluded_node", "restart", "restart"], id="bug"),
        pytest.param("kill", 3, ["excluded_node", "restart", "restart"], id="kill"),
    ],
)
def test_a_spare_replaces_a_bad_node_without_a_new_submission(tmp_path, fault, num_attempts, events):
    run_gang(tmp_path, {"fault": fault}, spare_nodes=1)
    assert excluded_nodes(str(tmp_path)) == [faulty_node(tmp_path)]
    assert len(last_hosts(tmp_path) - {faulty_node(tmp_path)}) == 2
    assert len(job_ids(tmp_path)) == 1
    assert len(attempts(tmp_path, "gang")) == 2 * num_attempts
    assert kinds(tmp_path) == events


@pytest.mark.slow
def test_queued_segments_avoid_a_node_that_was_excluded_meanwhile(tmp_path):
    run_gang(tmp_path, {"fault": "ecc"}, segments=2)
    assert [record["attempt"][9:] for record in attempts(tmp_path, "gang")] == ["s0r0"] * 2 + ["s1r0"] * 2
    assert len(last_hosts(tmp_path) - {faulty_node(tmp_path)}) == 2


@pytest.mark.slow
def test_error_that_recurs_on_another_node_fails_the_job_and_excludes_no_node(tmp_path):
    with pytest.raises(JobError, match="ZeroDivisionError: rank 1 divides by zero"):
        run_gang(tmp_path, {"fault": "bug", "is_everywhere": True}, spare_nodes=1)
    assert len({record["host"] for record in attempts(tmp_path, "gang") if record["rank"] == 1}) == 2
    assert excluded_nodes(str(tmp_path)) == []


def test_array_job_excludes_a_node_with_a_faulty_gpu_and_retries(tmp_path):
    run_gang(tmp_path, {"fault": "ecc"}, layout="array")
    assert excluded_nodes(str(tmp_path)) == [faulty_node(tmp_path)]
    assert [record["outcome"] for record in attempts(tmp_path, "gang")] == ["error", "done"]


def test_a_node_on_which_nothing_starts_is_excluded(tmp_path):
    # the first batch host to get here is the faulty one, for good
    first = tmp_path / "first"
    setup = (
        f"ln -s $SLURMD_NODENAME {first} 2>/dev/null",
        f"[ $(readlink {first}) != $SLURMD_NODENAME ] || exit 1",
    )
    run_gang(tmp_path / "run", {}, replace(SITE, setup=setup))
    [exclusion] = read_exclusions(str(tmp_path / "run"))
    assert exclusion.node == str(first.readlink())
    assert exclusion.reason == "a job ended there before it began to work: nothing was printed"


@pytest.mark.slow
def test_job_that_fails_to_start_on_every_node_lists_them_and_excludes_none(tmp_path):
    with pytest.raises(
        JobError, match=r"3 launches in a row ended before a task began to work on n\d, n\d, n\d"
    ):
        run_gang(tmp_path, {}, replace(SITE, setup=("exit 1",)), layout="array")
    assert excluded_nodes(str(tmp_path)) == []


def test_node_check_reports_the_node_that_cannot_write_to_the_run_folder(tmp_path):
    for name in ("n1", "n2", "n3", "n4"):
        (tmp_path / f"{name}-folder" / f".check.{name}").mkdir(parents=True)  # so it cannot write that file
    code = (
        f"import json, os; from {check_nodes.__module__} import check_nodes, expand_hostlist; "
        "nodes = expand_hostlist(os.environ['SLURM_JOB_NODELIST']); "
        f"print(json.dumps([nodes, check_nodes(nodes, f'{tmp_path}/{{nodes[1]}}-folder')]))"
    )
    (tmp_path / "check.py").write_text(code)
    flags = ["--wait", "--nodes=2", f"--output={tmp_path}/out"]
    slurm("sbatch", *flags, f"--wrap={sys.executable} {tmp_path}/check.py")
    nodes, faulty = json.loads((tmp_path / "out").read_text())
    assert list(faulty) == [nodes[1]]
    assert "cannot use the run folder" in faulty[nodes[1]]
    assert "Is a directory" in faulty[nodes[1]]


def test_updating_exclusions_of_a_pending_job_keeps_its_own_and_leaves_enough_nodes():
    name = f"pending-{time.time_ns()}"
    flags = ["--parsable", "--hold", "--nodes=2", "--exclude=n1", f"--job-name={name}", "--output=/dev/null"]
    job_id = slurm("sbatch", *flags, "--wrap=true")
    try:
        assert update_exclusions({name: 2}, ["n2", "n3"])
        assert slurm("squeue", "--noheader", f"--jobs={job_id}", "--format=%x") in ("n1,n3", "n[1,3]")
        assert update_exclusions({name: 2}, [], cleared=["n3"])
        assert slurm("squeue", "--noheader", f"--jobs={job_id}", "--format=%x") == "n1"
    finally:
        slurm("scancel", job_id)


@pytest.mark.parametrize("text", ["n1", "gpu[08-10,12],login", "a[1-2]b[3,5]", "x[099-101]", "n[9-11]"])
def test_hostlist_expansion_matches_scontrol_show_hostnames(text):
    assert expand_hostlist(text) == slurm("scontrol", "show", "hostnames", text).split()
