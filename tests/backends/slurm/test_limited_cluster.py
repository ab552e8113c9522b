"""Detached runs on a real cluster that enforces limits, and before its maintenance."""

import os
import shutil
import time
from pathlib import Path
from unittest import mock

import pausing
import pytest
import yaml
from tools.lib.cluster import running_cluster
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.run_folder.files.events import read_events

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    if not shutil.which("sbatch"):
        pytest.skip("SLURM is not installed")
    with running_cluster("national") as found, mock.patch.dict(os.environ, found.environment):
        yield found


class LimitedRun:
    """A gang of one rank, and a second one after it."""

    def __init__(self, cluster, folder):
        self.client = cluster.client
        self.folder = folder

    def limit(self, *settings):
        self.client("sacctmgr", "-i", "modify", "qos", "normal", "set", *settings)

    def reserve(self, minutes):
        rules = [f"starttime=now+{minutes}minutes", "duration=60", "users=root", "flags=maint,ignore_jobs"]
        assert self.client("scontrol", "create", "reservation=works", "nodes=ALL", *rules)

    def start(self, *options, share="never", **resources):
        job = {"entry": "pausing.run", "layout": "gang", "sharding": {"mode": "whole"}}
        job |= {"config": {"folder": str(self.folder)}, "resources": {"tasks": 1, **resources}}
        recipe = {"name": "r", "inputs": {}, "jobs": {"a": job, "b": {**job, "after": ["a"]}}}
        site = {"poll_seconds": 0.5, "settle_seconds": 0.5, "share_allocations": share}
        site["variables"] = {"PYTHONPATH": str(Path(pausing.__file__).parent)}
        for name, value in (("recipe.yaml", recipe), ("site.yaml", site)):
            (self.folder / name).write_text(yaml.safe_dump(value))
        words = ["run", f"{self.folder}/recipe.yaml", f"--run-dir={self.folder}/run", "--executor=slurm"]
        return CliRunner().invoke(app, [*words, f"--site={self.folder}/site.yaml", *options])

    def queue(self, *options):
        return self.client("squeue", "--noheader", "--format=%j %T %r %l %i", *options)

    def wait(self, condition):
        deadline = time.monotonic() + 90
        while not condition():
            assert time.monotonic() < deadline, self.queue()
            time.sleep(0.5)

    def await_start(self, number):
        """Return the id and the seconds left of the gang's submission with this number, from 1."""
        self.wait(lambda: len(list(self.folder.glob("began *"))) >= number)
        rows = [path.name.split()[1:] for path in self.folder.glob("began *")]
        job_id, left = max(rows, key=lambda row: int(row[0]))
        return job_id, float(left)

    def stop(self, number):
        self.client("scancel", "--signal=USR1", self.await_start(number)[0])


@pytest.fixture
def run(cluster, tmp_path):
    found = LimitedRun(cluster, tmp_path)
    yield found
    (tmp_path / "end").touch()
    found.wait(lambda: not (cluster.client("scancel", "--me") or found.queue().strip()))
    cluster.client("scontrol", "delete", "reservation=works")
    found.limit("MaxSubmitJobsPerUser=20", "MaxJobsPerUser=-1", "MaxTRESPerUser=node=-1")


def test_spare_node_beyond_the_cluster_node_limit_is_rejected_before_submission(run):
    run.limit("MaxTRESPerUser=node=1")
    for option in ("--dry-run", "--detach"):
        done = run.start(option, spare_nodes=1)
        assert "jobs.a.resources.spare_nodes=0" in done.output
    assert done.exit_code
    assert not (run.folder / "run").exists()


def test_job_segments_respect_the_submit_limit_and_are_shortened_before_maintenance(run):
    run.limit("MaxSubmitJobsPerUser=3")
    assert "continues to its end" in run.start("--detach", segments=4).output
    assert (run.queue().count(".a-"), run.queue().count(".gate-")) == (2, 1)
    run.await_start(1)
    run.reserve(40)
    run.stop(1)
    assert 900 < run.await_start(2)[1] <= 2400
    run.stop(2)
    assert 900 < run.await_start(3)[1] <= 2400  # the gate has submitted it


@pytest.mark.parametrize("share", ["never", "always"])
def test_driver_shortens_a_job_queued_before_maintenance_was_announced(run, share):
    run.limit("MaxJobsPerUser=0")
    assert "allows 0 jobs (MaxJobs)" in run.start("--detach", share=share).output
    run.reserve(40)
    run.limit("MaxJobsPerUser=-1")
    assert run.start("--detach", share=share).exit_code == 0
    assert 900 < run.await_start(1)[1] <= 2400


def test_controller_job_frees_its_slot_when_the_running_jobs_limit_is_lowered(run):
    assert run.start("--controller=job").exit_code == 0
    run.await_start(1)
    run.wait((run.folder / "run/driver.json").exists)
    run.limit("MaxJobsPerUser=1")
    run.stop(1)
    run.await_start(2)
    assert ".gate-" in run.queue()
    assert any("becomes a gate" in event.text for event in read_events(f"{run.folder}/run").values())


def test_controller_requeues_itself_behind_the_work_job_when_only_two_jobs_may_queue(run):
    run.limit("MaxJobsPerUser=1", "MaxSubmitJobsPerUser=2")
    assert run.start("--controller=job").exit_code == 0
    run.stop(1)
    job_id, _ = run.await_start(2)
    assert f"afterany:{job_id}" in run.queue("--format=%E")
