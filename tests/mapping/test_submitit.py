"""submitit's API on our runner; tools.compare.submitit_examples compares it with submitit on a real SLURM."""

import contextlib
import gzip
import importlib
import json
import operator
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
import zipfile
from pathlib import Path

import pytest
import submitit
from submitit.core.utils import FailedSubmissionError

import tokenmill
from tokenmill.api.submitit import groups, jobs, starting
from tokenmill.api.submitit.parameters import build_request
from tokenmill.backends.slurm.scripts.request import Need, request_flags
from tokenmill.errors import ConfigError
from tokenmill.mapping.submitit import supervisor
from tokenmill.mapping.submitit.call import CallSettings
from tokenmill.mapping.submitit.slurm_ids import write_srun_wrapper
from tokenmill.run_folder.jobs.job import GangPart

pytestmark = pytest.mark.not_quick


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def executor(fake_slurm):
    return tokenmill.AutoExecutor("logs/%j", cluster="slurm", slurm_max_num_timeout=1)


@pytest.fixture
def started(monkeypatch):
    """The groups that would have been queued; ``work`` stands in for the runner."""
    found = []
    monkeypatch.setattr(groups.CallGroup, "start", lambda self: found.append(self))  # noqa: PLW0108 - it binds
    return found


def work(job, *, limit_seconds=600, **values):
    """Run all ranks of a job until it ends or is stopped."""
    size = str(job.num_tasks)
    settings = CallSettings(os.path.abspath("logs/%j"), [], limit_seconds, 0, is_gang=job.num_tasks > 1)
    settings = settings._replace(**values)
    command = [sys.executable, "-u", "-m", supervisor.__name__, json.dumps(settings), job.job_id]
    shared = os.environ | {"WORLD_SIZE": size, "GROUP_WORLD_SIZE": "1", "GROUP_RANK": "0"}
    ranks = map(str, range(job.num_tasks))
    processes = [subprocess.Popen(command, env=shared | {"RANK": rank, "LOCAL_RANK": rank}) for rank in ranks]
    assert [process.wait() for process in processes] == [0] * job.num_tasks


def make_counter(num_interruptions, interrupt):
    class Counter(submitit.helpers.Checkpointable):
        starts = 0

        def __call__(self, item=None):
            self.starts += 1
            if self.starts <= num_interruptions:
                if submitit.JobEnvironment().global_rank == 0:
                    interrupt()
                while True:
                    time.sleep(0.01)
            return self.starts

    return Counter()


@pytest.mark.parametrize("is_oracle", [True, False])
def test_files_left_open_by_a_submitit_call_are_flushed_and_complete(executor, started, is_oracle):
    Path("writers.py").write_text("""
import gzip, io, sys, zipfile
plain = open("plain", "w")
plain.write("1,2")
packed = io.BufferedWriter(gzip.open("packed", "wb"))
packed.write(b"1,2")
archive = zipfile.ZipFile("archive", "w")
archive.writestr("a", "3")
with open("log", "w") as sys.stdout:
    pass
""")
    if is_oracle:
        subprocess.run([sys.executable, "-c", "import writers"], check=True)
    else:
        job = executor.submit(exec, "import writers")
        work(job)
        assert job.state == "COMPLETED"
    with zipfile.ZipFile("archive") as archive:
        assert archive.read("a") == b"3"
    assert Path("plain").read_bytes() == gzip.decompress(Path("packed").read_bytes()) == b"1,2"


def test_pickles_and_logs_of_a_call_are_private(executor, started):
    job = executor.submit(print, "a secret")
    assert not job.paths.folder.stat().st_mode & 0o077
    job.paths.folder.chmod(0o755)  # like a folder that the user has made
    work(job)
    for path in (job.paths.submitted_pickle, job.paths.result_pickle, job.paths.stdout, job.paths.stderr):
        assert not path.stat().st_mode & 0o077


def test_subprocesses_of_map_items_get_distinct_submitit_job_ids():
    def read_id(item):
        return subprocess.getoutput("echo $SUBMITIT_LOCAL_JOB_ID")

    assert len(set(tokenmill.map(read_id, range(5), "run", batch_size=5, executor="local"))) == 5


def test_submitit_job_that_never_reaches_the_queue_fails_after_a_timeout(executor, started, monkeypatch):
    job = executor.submit(abs, 1)
    assert job.state == "PENDING"
    monkeypatch.setattr(jobs, "MAX_QUEUEING_SECONDS", -1)
    assert job.state == "FAILED"


def test_importing_tokenmill_leaves_the_executors_of_plain_submitit_unchanged(executor):
    assert tokenmill.submitit.AutoExecutor is tokenmill.AutoExecutor
    assert tokenmill.submitit.helpers is submitit.helpers
    assert type(submitit.AutoExecutor("logs")._executor) is submitit.SlurmExecutor
    assert type(tokenmill.AutoExecutor("logs", cluster="local")._executor) is submitit.LocalExecutor


@pytest.mark.slow
def test_submitit_calls_run_in_isolation_with_the_callers_environment_kept_off_disk(executor, monkeypatch):
    def call(divisor):
        print("dividing by", divisor)
        return len(os.environ.pop("MY_TOKEN")) // divisor, os.environ["OF_SETUP"]

    monkeypatch.setenv("MY_TOKEN", "a-secret-of-mine")
    executor.update_parameters(slurm_array_parallelism=1, slurm_setup=["export OF_SETUP=yes"], mem_gb=0.5)
    first, failing, last = executor.map_array(call, [1, 0, 2])
    assert [first.result(), last.result()] == [(16, "yes"), (8, "yes")]
    assert "ZeroDivisionError" in str(failing.exception())
    assert [first.state, failing.state] == ["COMPLETED", "FAILED"]
    assert first.stdout().count("dividing") == 1
    assert subprocess.call(["grep", "-rqs", "a-secret-of-mine", "logs"]) != 0
    assert b"a-secret-of-mine" not in pickle.dumps(executor)


@pytest.mark.slow
@pytest.mark.parametrize("num_tasks", [1, 2])
def test_queued_submitit_call_uses_the_frozen_copy_of_a_dynamically_imported_module(executor, num_tasks):
    def call():
        return importlib.import_module("models.net").WORD

    Path("models").mkdir()
    Path("models/net.py").write_text("WORD = 'old'")
    wait = f"for _ in $(seq 3000); do test -e {Path.cwd()}/go && break; sleep 0.1; done"
    executor.update_parameters(tasks_per_node=num_tasks, slurm_setup=[wait], mem_gb=0.5)
    job = executor.submit(call)
    Path("models/net.py").write_text("WORD = 'newer'")
    Path("go").touch()
    assert job.results() == ["old"] * num_tasks


@pytest.mark.slow
def test_submitit_submit_raises_failed_submission_error_for_an_invalid_request(executor):
    executor.update_parameters(slurm_mem="much")
    with pytest.raises(FailedSubmissionError, match="much"):
        executor.submit(abs, 1)


def test_submitit_submissions_in_a_loop_are_grouped_until_the_environment_changes(
    executor, started, monkeypatch
):
    is_quiet = threading.Event()
    monkeypatch.setattr(time, "sleep", lambda _: is_quiet.wait())
    threads = set(threading.enumerate())
    ids = [executor.submit(abs, number).job_id for number in range(5)]
    monkeypatch.setenv("SEED", "2")
    other = executor.submit(abs, 1)
    is_quiet.set()
    for thread in set(threading.enumerate()) - threads:
        thread.join()
    assert [group.job_ids for group in started] == [ids[:1], [other.job_id], ids[1:]]


@pytest.mark.parametrize(
    ("parameters", "name"),
    [
        ({"slurm_dependency": "singleton"}, "slurm_dependency"),
        ({"slurm_dependency": "afterok:1799076302953569897"}, "that job is not in"),
        ({"slurm_dependency": "after:1799076302953569897"}, "write afterok or"),
        ({"mem_gb": 0, "slurm_mem_per_cpu": "1G"}, "slurm_mem_per_cpu"),
        ({"slurm_additional_parameters": {"array": "1-3"}}, "array"),
        ({"gpus_per_node": 3, "tasks_per_node": 2}, "gpus_per_node"),
        ({"gpus_per_node": 3, "slurm_gres": "gpu:2"}, "slurm_gres"),
        ({"nodes": 2, "slurm_use_srun": False}, "slurm_use_srun"),
        ({"nodes": 2, "slurm_array_parallelism": 1}, "slurm_array_parallelism"),
    ],
)
def test_unsupported_submitit_parameter_is_rejected_by_name(executor, parameters, name):
    with pytest.raises(ConfigError, match=name):  # noqa: PT012 - some are wrong only together
        executor.update_parameters(**parameters)
        executor.map_array(abs, [1, 2])
    assert not Path("logs").exists()


def test_submitit_parameters_are_translated_to_resources_placement_and_sbatch_flags():
    parameters = {"gres": "gpu:a100:8", "ntasks_per_node": 4, "cpus_per_gpu": 3, "time": "1:30:00"}
    request = build_request(
        parameters | {"exclusive": True, "additional_parameters": {"nice": 5, "qos": "q"}}
    )
    assert request.resources == {"gpus_per_task": 2, "cpus_per_task": 6}
    assert request.placement == {"gpu_type": "a100", "qos": "q"}
    assert request.sbatch_flags == {"exclusive": True, "nice": "5"}
    assert request.limit_seconds == 5400


def test_cancelling_one_submitit_array_job_leaves_the_others_pending(executor, started):
    cancelled, kept = executor.map_array(operator.neg, [1, 2])
    cancelled.cancel()
    work(cancelled)
    assert (cancelled.state, cancelled.done(), cancelled.stdout()) == ("CANCELLED", True, None)
    assert pickle.loads(pickle.dumps(kept)).state == "PENDING"


def test_pending_submitit_job_fails_when_its_run_has_failed(executor, started, monkeypatch):
    job = executor.submit(abs, 1)
    os.makedirs(started[0].run_dir)
    Path(started[0].run_dir, groups.JOB_IDS).touch()
    monkeypatch.setattr(jobs, "RUN_POLL_SECONDS", 0)
    monkeypatch.setattr(jobs, "_poll_run", lambda _: "FAILED")
    assert [job.state, job.state] == ["PENDING", "FAILED"]
    assert "never started; see: tokenmill status" in job.stderr()


@pytest.mark.parametrize(("is_timeout", "num_tasks"), [(False, 2), (True, 1)])
def test_only_timeouts_count_against_the_submitit_requeue_limit(executor, started, is_timeout, num_tasks):
    kept = []  # Python would drop the handler's exception if the signal came during the job's __del__

    def interrupt():
        kept.append(tokenmill.submitit.SlurmJob("logs/%j", submitit.JobEnvironment().job_id))
        kept[-1]._interrupt(is_timeout)

    executor.update_parameters(tasks_per_node=num_tasks)
    job = executor.submit(make_counter(2, interrupt))
    work(job)
    if is_timeout:
        assert "timed-out too many times" in str(job.exception())
    else:
        assert job.results() == [3, 3]


@pytest.mark.parametrize("place", ["finalizer", "bare except"])
def test_submitit_call_is_requeued_even_if_its_exit_exception_is_swallowed(executor, started, place):
    class Finalizer:
        def __del__(self):
            signal.raise_signal(signal.SIGUSR2)

    def interrupt():
        sys.modules["tokenmill.mapping.submitit.call"].KILL_WAIT_SECONDS = 0.1
        if place == "finalizer":
            Finalizer()
        else:
            with contextlib.suppress(BaseException):
                signal.raise_signal(signal.SIGUSR2)

    job = executor.submit(make_counter(1, interrupt))
    work(job, limit_seconds=120)
    assert job.result() == 2


def test_interrupted_submitit_call_is_requeued_and_its_partial_result_is_discarded(executor, started):
    def call():
        if os.path.exists("go"):
            return "whole"
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
        os.kill(os.getppid(), signal.SIGTERM)
        signal.sigwait([signal.SIGUSR2])
        return "half"

    job = executor.submit(call)
    work(job)
    assert (job.state, job.done()) == ("REQUEUED", False)
    Path("go").touch()
    work(job)
    assert job.result() == "whole"


def test_submitit_call_over_its_time_limit_ends_in_state_timeout(executor, started):
    job = executor.submit(time.sleep, 600)
    work(job, limit_seconds=0.1)
    assert job.state == "TIMEOUT"


def test_each_map_item_gets_its_own_submitit_environment_with_world_size_one():
    def describe(_):
        os.environ["CUDA_VISIBLE_DEVICES"] = "3"
        world = submitit.helpers.TorchDistributedEnvironment().export()
        return submitit.JobEnvironment().job_id, (world.world_size, os.environ["CUDA_VISIBLE_DEVICES"])

    worlds = dict(tokenmill.map(describe, [1, 2, 3], "run", executor="local", batch_size=2))
    assert list(worlds.values()) == [(1, "3")] * 3


def test_each_checkpointable_map_item_resumes_from_its_own_checkpoint():
    counter = make_counter(1, lambda: signal.raise_signal(signal.SIGTERM))
    assert tokenmill.map(counter, [1, 2], "run", executor="local", batch_size=2) == [2, 2]


def test_submitit_call_has_unique_slurm_ids_that_are_stable_across_restarts(executor, started, monkeypatch):
    def note_ids():
        prefixes = ("SLURM_JOB_ID", "SLURM_JOBID", "SLURM_ARRAY_")
        ids = {name: int(value) for name, value in os.environ.items() if name.startswith(prefixes)}
        with open(f"ids_{submitit.JobEnvironment().job_id}", "a") as file:
            print(json.dumps(ids), file=file)

    class Restarted(submitit.helpers.Checkpointable):
        has_started = False

        def __call__(self):
            note_ids()
            if not self.has_started:
                self.has_started = True
                signal.raise_signal(signal.SIGUSR2)

    for name in ("SLURM_JOB_ID", "SLURM_JOBID", "SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID"):
        monkeypatch.setenv(name, "66")
    calls = [*executor.submit_array([Restarted(), note_ids]), executor.submit_array([note_ids])[0]]
    starts = []
    for job in calls:
        work(job, array_size=started[0].array_size)
        starts.append([json.loads(line) for line in Path(f"ids_{job.job_id}").read_text().splitlines()])
    [first, again], [second], [single] = starts
    assert first == again
    ids = [each["SLURM_JOB_ID"] for each in (first, second, single)]
    assert ids == [int(job.get_info()["JobIDRaw"]) for job in calls]
    assert len({*ids, first["SLURM_ARRAY_JOB_ID"]}) == 4
    assert all(2**31 < number < 2**32 for number in ids)
    assert single == {"SLURM_JOB_ID": ids[2], "SLURM_JOBID": ids[2]}
    assert second["SLURM_ARRAY_JOB_ID"] == first["SLURM_ARRAY_JOB_ID"]
    assert [second[f"SLURM_ARRAY_TASK_{name}"] for name in ("ID", "COUNT", "MAX")] == [1, 2, 1]


def test_multi_task_submitit_call_sees_the_real_id_of_its_slurm_job(executor, started, monkeypatch):
    executor.update_parameters(tasks_per_node=2)
    calls = executor.map_array(os.getenv, ["SLURM_JOB_ID", "SLURM_JOB_ID"])
    assert len({group.run_dir for group in started}) == 2
    for job, real_id in zip(calls, ["66", "67"], strict=True):
        monkeypatch.setenv("SLURM_JOB_ID", real_id)
        work(job, array_size=2)
        assert job.results() == [real_id, real_id]
        assert job.get_info()["JobIDRaw"] == real_id


def test_srun_inside_a_submitit_call_gets_the_real_slurm_job_id(executor, started, monkeypatch):
    Path("bin").mkdir()
    Path("bin/srun").write_text('#!/bin/sh\necho "$SLURM_JOB_ID $1"')
    Path("bin/srun").chmod(0o755)
    wrapper_folder = write_srun_wrapper(os.path.abspath("logs/runs"))
    monkeypatch.setenv("PATH", os.pathsep.join([wrapper_folder, os.path.abspath("bin"), os.environ["PATH"]]))
    monkeypatch.setenv("SLURM_JOB_ID", "66")
    job = executor.submit(subprocess.getoutput, "srun 'a b'; SLURM_JOB_ID=7 srun other")
    work(job, wrapper_folder=wrapper_folder)
    assert job.result() == "66 a b\n7 other"


@pytest.mark.parametrize("parameters", [{"mem_gb": 0}, {"slurm_additional_parameters": {"mem": 0}}])
def test_submitit_call_that_requests_all_node_memory_is_not_packed(executor, started, parameters):
    Path("packed.yaml").write_text("packing: always\nflags: {mem-per-cpu: 2G}\n")
    executor._executor.site = "packed.yaml"
    executor.update_parameters(**parameters)
    executor.submit(abs, 1)
    site = starting._build_site(started[0]).for_kind(has_gpus=False, section="submitit")
    flags = request_flags(Need(part=GangPart(ranks=1), seconds=60), site, {})
    assert {name: value for name, value in flags.items() if name.startswith("mem")} == {"mem": "0"}
    assert site.packing == "never"


def test_dependency_on_a_submitit_job_id_is_translated_to_a_dependency_on_its_run(executor, started):
    ended = executor.submit(abs, 1)
    work(ended)
    array = tokenmill.AutoExecutor("other, folder/%j").map_array(abs, [1, 2])
    os.makedirs(started[1].run_dir)
    Path(started[1].run_dir, groups.JOB_IDS).touch()
    array_id = array[0].job_id.partition("_")[0]
    executor.update_parameters(
        slurm_additional_parameters={"dependency": f"afterok:5:{ended.job_id}:{array_id}"}
    )
    executor.submit(abs, 1)
    assert started[2].run_dependency == f"afterok:5,afterany:{started[1].run_dir.replace(',', '%2C')}"
    assert [job_id for _, _, job_id in started[2].awaited] == [ended.job_id, array_id]


@pytest.mark.slow_except("afterok-0-CANCELLED")
@pytest.mark.parametrize(
    ("kind", "divisor", "state"),
    [
        ("afterok", 1, "COMPLETED"),
        ("afterok", 0, "CANCELLED"),
        ("afternotok", 1, "CANCELLED"),
        ("afternotok", 0, "COMPLETED"),
        ("afterany", 0, "COMPLETED"),
    ],
)
def test_dependent_submitit_call_runs_or_is_cancelled_by_the_outcome_of_the_array(
    executor, started, kind, divisor, state
):
    array = executor.map_array(divmod, [1, 1], [1, divisor])
    for parent in array:
        work(parent)
    executor.update_parameters(slurm_dependency=f"{kind}:{array[0].job_id.partition('_')[0]}")
    job = executor.submit(abs, -3)
    work(job, awaited=started[-1].awaited)
    assert job.state == state
    assert ("can never be fulfilled" in job.stderr()) == (state == "CANCELLED")
