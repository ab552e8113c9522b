"""Real clusters with the rules of other sites: the profiles of slurm/local_cluster."""

import functools
import json
import os
import shutil
import sys
import time
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from entries import lab_site
from tools.lib.cluster import running_cluster
from typer.testing import CliRunner

from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.cli import app
from tokenmill.errors import JobError, SubmissionError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.launch import launches_of
from tokenmill.recipes import load_site
from tokenmill.run_folder.jobs.job import GangPart, Job, Recipe, Resources, Sharding
from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.slow
MB = 1 << 20


@pytest.fixture(scope="class", autouse=True)
def cluster(request):
    if not shutil.which("sbatch"):
        pytest.skip("SLURM is not installed")
    with running_cluster(request.cls.profile) as found, mock.patch.dict(os.environ, found.environment):
        yield found


def job(name="a", shards=1, ranks=0, config=None, **resources):
    own = Resources(**{"tasks": ranks, "memory_bytes": 500 * MB, **resources})
    sharding, layout = Sharding(mode="count", count=shards), "gang" if ranks else "array"
    return Job(
        name=name,
        entry="entries.survey",
        config=config or {},
        layout=layout,
        sharding=sharding,
        resources=own,
    )


@pytest.fixture
def run(tmp_path, cluster):
    """Runs jobs, and gives the environments of their tasks."""

    def go(*jobs, each_poll=lambda: None, seconds=60, **site):
        deadline = time.monotonic() + seconds

        def poll(_):
            assert time.monotonic() < deadline, cluster.client("squeue", "--all", "--format=%j %T %r")
            each_poll()

        executor = SlurmExecutor(replace(lab_site(), settle_seconds=1, **site))
        run_recipe(Recipe(name="r", inputs={}, jobs=jobs), str(tmp_path / "run"), executor, on_change=poll)
        folders = folders_of(str(tmp_path / "run")).values()
        paths = [folder.at(each["path"]) for folder in folders for each in folder.manifest()["outputs"]]
        return [json.loads(Path(path).read_text()) for path in paths]

    yield go
    cluster.client("scancel", "--me")
    cluster.undrain()


def intents(tmp_path, name="a"):
    folder = folders_of(str(tmp_path / "run"))[name]
    return [folder.intent(token) for token in folder.launch_order()]


def probed(tmp_path):
    path = str(tmp_path / "mine.yaml")
    assert CliRunner().invoke(app, ["site", "--probe", path]).exit_code == 0
    assert CliRunner().invoke(app, ["site", "--probe", path]).exit_code == 1
    assert (tmp_path / "mine.yaml").read_text().splitlines()[0].endswith("/site.schema.json")
    return load_site(path)


class TestCampus:
    profile = "campus"

    def test_submission_works_despite_sbatch_and_squeue_variables_in_the_shell(
        self, run, tmp_path, monkeypatch, caplog
    ):
        shell = {
            "SQUEUE_STATES": "CD",
            "SBATCH_JOB_NAME": "mine",
            "SBATCH_ACCOUNT": "other",
            "SBATCH_PARTITION": "high",
        }
        for name, value in shell.items():
            monkeypatch.setenv(name, value)
        [seen] = run(job(config={"seconds": 4}), account="lab")
        assert (seen["SLURM_JOB_ACCOUNT"], seen["SLURM_JOB_PARTITION"], len(intents(tmp_path))) == (
            "lab",
            "high",
            1,
        )
        assert "SBATCH_ACCOUNT from your shell is ignored" in caplog.text
        assert "SBATCH_PARTITION=high from your shell applies" in caplog.text

    def test_a_user_finds_and_cancels_jobs_in_hidden_partitions(self, cluster, tmp_path, monkeypatch):
        executor = SlurmExecutor(replace(lab_site(), flags={"begin": "now+600"}))
        if os.geteuid() == 0:  # from whom nothing is hidden
            cluster.folder.parent.chmod(0o755)
            for name in ("sbatch", "squeue", "scancel"):
                arguments = '<"$2"' if name == "sbatch" else '"$@"'
                command = (
                    f"setpriv --reuid=65534 --regid=65534 --clear-groups {shutil.which(name)} {arguments}"
                )
                (tmp_path / name).write_text(f"#!/bin/sh\ncd /\nexec {command}\n")
                (tmp_path / name).chmod(0o755)
            monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
        run_recipe(Recipe(name="r", inputs={}, jobs=(job(),)), str(tmp_path / "run"), executor, detach=True)
        [launch] = launches_of(folders_of(str(tmp_path / "run"))["a"])
        assert executor.live([launch]) == {launch.token}
        executor.cancel([launch])
        assert launch.token not in cluster.client("squeue", "--all", "--format=%j")

    @pytest.mark.skipif(
        not Path("/usr/share/modules").exists(), reason="environment-modules is not installed"
    )
    @pytest.mark.parametrize("home", ["", "/usr/share/modules"])
    def test_module_load_in_site_setup_takes_effect_in_the_job(self, run, tmp_path, monkeypatch, home):
        (tmp_path / "mine").write_text("#%Module\nsetenv LOADED yes\n")
        monkeypatch.setenv("MODULEPATH", str(tmp_path))
        monkeypatch.setenv("MODULESHOME", home)
        [seen] = run(job(), setup=("module load mine",))
        assert seen["LOADED"] == "yes"
        assert seen["PATH"].startswith(os.environ["PATH"])

    def test_a_job_that_can_never_start_is_reported(self, run, tmp_path):
        with pytest.raises(SubmissionError, match=r"(?s)never start.*Partition(TimeLimit|Config)"):
            run(job(time_seconds=5 * 3600), job("b"), seconds=30)
        assert list(tmp_path.glob("run/jobs/b-*/manifest.json"))

    def test_job_arrays_respect_the_max_array_tasks_of_the_cluster(self, run):
        assert len(run(job(shards=8))) == 8

    def test_each_gang_rank_gets_its_requested_memory(self, run):
        seen = run(job(ranks=2, memory_bytes=6000 * MB))
        assert [int(each["SLURM_CPUS_PER_TASK"]) * int(each["SLURM_MEM_PER_CPU"]) for each in seen] == [
            6000
        ] * 2

    @pytest.mark.parametrize("parts", [(), (GangPart(ranks=1, memory_bytes=400 * MB),) * 2])
    def test_gang_job_is_resubmitted_with_more_memory_after_oom(self, run, tmp_path, parts):
        config = {"megabytes": 430, "seconds": 6}
        run(job(ranks=2, config=config, memory_bytes=210 * MB, parts=parts, max_lost=2), seconds=120)
        assert [each["memory_bytes"] // MB for each in intents(tmp_path)] == [210, 315]

    def test_site_flags_override_the_memory_and_cpus_of_jobs(self, run):
        seen = run(job(ranks=1), job("b"), flags={"mem": "900M", "cpus-per-task": "3"})
        assert [(each["SLURM_MEM_PER_NODE"], each["SLURM_CPUS_PER_TASK"]) for each in seen] == [
            ("900", "3")
        ] * 2

    def test_gang_job_held_after_a_failed_prolog_is_reported_and_completes(self, run, cluster, caplog):
        (cluster.folder / "fail-prolog").touch()
        assert len(run(job(ranks=2), seconds=40)) == 2
        assert "is held" in caplog.text

    def test_gang_job_completes_despite_repeated_preemption(self, run, cluster, tmp_path):
        @functools.cache
        def preempt(_hold):
            cluster.client("sbatch", "-phigh", "-N4", "--exclusive", "-t1", "-o/dev/null", "--wrap=true")

        gang = replace(
            job(ranks=1), entry="gang_entries.counting", config={"steps": 8, "holds": list(range(7))}
        )
        holds = functools.partial(tmp_path.glob, "run/jobs/*/holds/[0-9].json")
        [count] = run(gang, partition="low", each_poll=lambda: list(map(preempt, holds())), seconds=300)
        assert count["start"] == 7

    def test_allocation_without_ntasks_has_one_task_per_node(self, cluster):
        program = "from tokenmill.executors.task_process import allocated_tasks; print(allocated_tasks())"
        assert cluster.client("salloc", "-N3", "-t1", sys.executable, "-c", program).strip() == "3"

    def test_site_probe_finds_the_cpu_partition(self, tmp_path):
        assert probed(tmp_path).partition == "cpu"


class TestNational:
    profile = "national"

    def test_driver_waits_for_room_when_the_submit_limit_is_reached(self, run, cluster, caplog):
        assert cluster.client("sbatch", "--array=0-8", "--hold", "--wrap=true")
        assert cluster.client("sbatch", "--array=0-7", "--hold", "--wrap=true")
        assert len(run(job(shards=30), job("b", shards=12), job("c", ranks=1))) == 43
        assert "QOSMaxSubmitJobPerUserLimit" in caplog.text

    @pytest.mark.parametrize("num_before", [4, 14])
    def test_dependent_array_too_large_for_the_queue_is_submitted_after_its_parent_ends(
        self, run, tmp_path, num_before
    ):
        run(
            job(shards=num_before, config={"seconds": 2}),
            replace(job("b", shards=17), after=("a",)),
            seconds=120,
        )
        assert intents(tmp_path, "b")[-1]["after"] == []

    def test_job_rejected_by_sbatch_does_not_stop_independent_jobs(self, run, tmp_path):
        with pytest.raises(SubmissionError, match="time limit"):
            run(job(time_seconds=5 * 3600), job("b"))
        assert list(tmp_path.glob("run/jobs/b-*/manifest.json"))

    def test_memory_after_oom_grows_only_up_to_the_cluster_limit(self, run, tmp_path):
        with pytest.raises(JobError, match="this is the site's limit"):
            run(job(config={"megabytes": -1}, memory_bytes=9000 * MB))
        assert [each["memory_bytes"] // MB for each in intents(tmp_path)] == [9000, 12_000]

    def test_time_after_timeout_may_grow_only_up_to_the_cluster_limit(self):
        assert SlurmExecutor(lab_site()).bounded(Resources(time_seconds=10_000)).max_time_seconds == 14_400

    @pytest.mark.parametrize("site", [{"flags": {"gpus-per-task": "a100:1"}}, {"gpu_type": "a100"}])
    def test_ranks_see_the_gpus_of_their_node(self, run, site):
        seen = run(job(ranks=4, gpus=1), job("b"), gpu_partition="gpu", **site)
        assert [each.get("CUDA_VISIBLE_DEVICES") for each in seen] == ["0,1"] * 4 + [None]

    def test_site_probe_finds_the_gpu_partition_gpu_type_and_task_limit(self, tmp_path):
        site = probed(tmp_path)
        assert (site.gpu_partition, site.gpu_type, site.max_tasks) == ("gpu", "a100", 10)


class TestMinimal:
    profile = "minimal"

    def test_jobs_run_on_a_cluster_without_job_arrays_or_memory_requests(self, run, tmp_path):
        assert len(run(job(shards=5, tasks=3), replace(job("b", ranks=2), after=("a",)))) == 7
        folder = folders_of(str(tmp_path / "run"))["a"]
        assert sorted(folder.heartbeats(folder.launch_order()[0])) == [0, 1, 2]

    def test_site_probe_disables_the_mem_flag_on_a_cluster_without_memory_requests(self, tmp_path):
        assert probed(tmp_path).flags == {"mem": ""}


class TestInterruptions:
    profile = "plain"

    def test_gang_job_stopped_in_a_drained_partition_continues_when_the_partition_is_up(
        self, run, cluster, tmp_path
    ):
        @functools.cache
        def stop():
            cluster.client("scontrol", "update", "partition=cpu", "state=DRAIN")
            cluster.client("scancel", "--signal=USR1", cluster.client("squeue", "-htR", "-o%i").strip())

        def disturb():
            if list(tmp_path.glob("run/events/obstacle-*")):
                cluster.client("scontrol", "update", "partition=cpu", "state=UP")
            elif list(tmp_path.glob("run/jobs/*/holds/0.json")):
                stop()

        gang = replace(job(ranks=1), entry="gang_entries.counting", config={"steps": 2, "holds": [0]})
        run(gang, replace(job("b"), after=("a",)), each_poll=disturb)
        first = [f"{tmp_path.name}.{name}-{intents(tmp_path, name)[0]['launch']}-c0" for name in "ab"]
        states = [cluster.client("squeue", "-h", "-tall", "-o%T", f"--name={name}").strip() for name in first]
        assert states == ["COMPLETED", "CANCELLED"]

    def test_job_depending_on_a_preempted_array_is_not_resubmitted(self, run, cluster, tmp_path):
        @functools.cache
        def preempt():
            cluster.client("sbatch", "-phigh", "-N4", "--exclusive", "-t1", "-o/dev/null", "--wrap=true")

        def disturb():
            if len(folders_of(str(tmp_path / "run"))["a"].attempts()) == 2:
                preempt()

        array = job(shards=2, config={"seconds": 5})
        run(array, replace(job("b"), after=("a",)), each_poll=disturb, partition="low")
        assert len(intents(tmp_path, "b")) == 1
