"""--requeue in a simulated allocation. tests/slurm/test_sbatch_launchers.py uses a real SLURM."""

import signal
import tempfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from made_up_allocation import MadeUpAllocation
from pool_jobs import wait_for
from sharing_jobs import make_job, make_recipe

from tokenmill.api.placement import PlacementOptions, load_placement, make_executor, save_placement
from tokenmill.backends.slurm.allocation import progress, requeue, steps
from tokenmill.backends.slurm.allocation.executor import AllocationExecutor
from tokenmill.errors import ConfigError, JobError, SubmissionError
from tokenmill.executors import allocation_notice
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.launch import Launch, new_token
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.ledger import JobFolder

pytestmark = pytest.mark.not_quick

NO_PROGRESS = "has finished no shard and saved no new checkpoint"
FROM_THE_START = "has started its work from scratch again"


@pytest.fixture(autouse=True)
def slurm(monkeypatch, tmp_path):
    monkeypatch.setattr(steps.LaunchSteps, "_build_script", lambda *_: "exec sleep 600")
    monkeypatch.setattr(requeue, "_SIGTERM_SECONDS", 0)
    monkeypatch.setattr(requeue, "_PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    warn_once.cache_clear()
    return MadeUpAllocation(monkeypatch)


class Command:
    """One command of a batch script, with one job whose tasks only sleep."""

    def __init__(self, run: Path, *, ranks=0, role="", requeues=True, **resources):
        self.executor = AllocationExecutor(Site(name="s"), requeue=requeues)
        job = make_job(run, "a", count=2, ranks=ranks, resources=resources)
        recipe = make_recipe(replace(job, declared_kind=JobKind(role=role)) if role else job)
        nodes = lay_out(recipe, str(run))
        prepare_run(recipe, str(run), nodes, retry_failed=False, is_successor=False)
        self.folder = nodes["a"].folder
        self.launch = None

    def start(self):
        self.launch = self.executor.fit(Launch(token=new_token(), folder=self.folder, num_tasks=1))
        self.executor.launch(self.launch)
        return self

    def save(self, step, *, is_complete=True):
        Path(self.folder.at("status")).mkdir(exist_ok=True)
        checkpoint = Path(self.folder.at("progress", f"step-{step:06d}"))
        checkpoint.mkdir(parents=True)
        (checkpoint / ("index.json" if is_complete else "part")).touch()

    def end_with_progress(self, step=2):
        self.start().save(step)
        self.executor.cancel([self.launch])
        self.executor.end_helpers()

    def reach_time_limit(self):
        """Return the error of the driver. After a requeue, a real SLURM would have ended it before."""
        self.executor.cancel([self.launch])
        self.executor.held.notice_seconds = 10**6
        with pytest.raises(JobError, match="the allocation ends") as raised:
            self.executor.fit(self.launch)
        self.executor.end_helpers()
        return str(raised.value)


def finish_shards(monkeypatch, *shards):
    monkeypatch.setattr(JobFolder, "done", lambda _: set(shards))


@pytest.mark.parametrize("requeues", [True, False])
def test_job_with_progress_is_requeued_at_the_time_limit_only_with_the_requeue_flag(
    slurm, tmp_path, monkeypatch, requeues
):
    command = Command(tmp_path / "run", requeues=requeues).start()
    finish_shards(monkeypatch, 0)
    command.reach_time_limit()
    assert slurm.requeued == (["7"] if requeues else [])


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2])
def test_signal_of_the_batch_script_ends_the_allocation_and_requeues_the_job(
    slurm, tmp_path, monkeypatch, number
):
    monkeypatch.setattr(allocation_notice, "_received", [])
    old_handler = signal.signal(number, signal.SIG_DFL)
    try:
        command = Command(tmp_path / "run").start()
        assert callable(signal.getsignal(number))  # or the signal would kill this process
        signal.raise_signal(number)
    finally:
        signal.signal(number, old_handler)
    finish_shards(monkeypatch, 0)
    command.executor.cancel([command.launch])
    with pytest.raises(JobError, match="the allocation ends"):
        command.executor.fit(command.launch)
    assert slurm.requeued == ["7"]


def test_shards_finished_in_an_earlier_allocation_do_not_justify_a_requeue(slurm, tmp_path, monkeypatch):
    finish_shards(monkeypatch, 0)
    assert NO_PROGRESS in Command(tmp_path / "run").start().reach_time_limit()
    assert slurm.requeued == []


@pytest.mark.parametrize("role", ["pretraining", ""])
@pytest.mark.parametrize("is_complete", [True, False])
def test_only_a_new_complete_checkpoint_counts_as_progress_for_a_requeue(slurm, tmp_path, is_complete, role):
    command = Command(tmp_path / "run", ranks=1, role=role)
    command.save(2)
    command.start().save(4, is_complete=is_complete)
    assert (NO_PROGRESS in command.reach_time_limit()) != is_complete
    assert bool(slurm.requeued) == is_complete


def test_training_metrics_alone_do_not_count_as_progress_for_a_requeue(slurm, tmp_path):
    command = Command(tmp_path / "run", ranks=1, role="pretraining").start()
    Path(command.folder.at("progress", "metrics")).mkdir(parents=True)
    assert NO_PROGRESS in command.reach_time_limit()


def test_a_script_is_requeued_until_its_restarts_are_used_up(slurm, tmp_path):
    errors = [
        Command(tmp_path / "run", ranks=1, role="script", max_lost=3).start().reach_time_limit()
        for _ in range(3)
    ]
    assert slurm.requeued == ["7", "7"]
    assert "has used up its restarts (2)" in errors[-1]


@pytest.mark.parametrize(
    ("fields", "reason", "is_known_early"),
    [
        ({"Requeue": "0"}, "forbid a requeue", True),
        ({"BatchFlag": "0"}, "requeues only batch jobs", True),
        ({"JobState": "CANCELLED"}, "has been cancelled", False),
        ({"JobState": "COMPLETING"}, "has been cancelled", False),
    ],
)
def test_job_that_slurm_does_not_allow_to_requeue_reports_the_reason(
    slurm, tmp_path, caplog, fields, reason, is_known_early
):
    slurm.fields |= fields
    command = Command(tmp_path / "run", ranks=1).start()
    command.executor._requeuer.warn_of_settings()
    command.save(2)
    assert (reason in caplog.text) == is_known_early
    assert reason in command.reach_time_limit()
    assert slurm.requeued == []


def test_requeue_is_retried_after_no_answer_and_a_rejection_is_reported(slurm, tmp_path):
    slurm.errors = [SubmissionError("silent", tag="no_answer"), SubmissionError("failed", got="disabled")]
    command = Command(tmp_path / "run", ranks=1, role="script").start()
    assert "SLURM has not requeued the job: disabled" in command.reach_time_limit()


def test_a_cancelled_run_is_not_requeued(slurm, tmp_path, monkeypatch):
    command = Command(tmp_path / "run", ranks=1, role="script").start()
    monkeypatch.setattr(JobFolder, "is_cancelled", lambda _: True)
    assert "has been cancelled" in command.reach_time_limit()


def test_preempted_job_is_requeued_even_without_progress(slurm, tmp_path):
    command = Command(tmp_path / "run").start()
    slurm.fields["PreemptTime"] = "2027-01-01T00:00:00"
    command.reach_time_limit()
    assert slurm.requeued == ["7"]


def test_a_task_of_a_job_array_requeues_only_itself(slurm, tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_ARRAY_JOB_ID", "7")
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "3")
    Command(tmp_path / "run", ranks=1, role="script").start().reach_time_limit()
    assert slurm.requeued == ["7_3"]


def test_progress_of_an_earlier_command_in_the_batch_script_allows_only_one_requeue(slurm, tmp_path):
    Command(tmp_path / "first", ranks=1).end_with_progress()
    Command(tmp_path / "second").start().reach_time_limit()
    assert NO_PROGRESS in Command(tmp_path / "second").start().reach_time_limit()
    assert slurm.requeued == ["7"]


def test_progress_of_an_earlier_command_gives_a_script_job_no_extra_restarts(slurm, tmp_path):
    Command(tmp_path / "first", ranks=1).end_with_progress()
    script = Command(tmp_path / "second", ranks=1, role="script", max_lost=1)
    assert "has used up its restarts" in script.start().reach_time_limit()
    assert slurm.requeued == []


@pytest.mark.parametrize(
    ("run", "ranks", "is_requeued"),
    [("run", 1, True), ("another", 1, False), ("run", 2, False)],
    ids=["the same job", "a new run folder", "a new job in the same run"],
)
def test_after_many_requeues_work_that_restarted_from_scratch_is_not_requeued(
    slurm, tmp_path, run, ranks, is_requeued
):
    Command(tmp_path / "run", ranks=1)
    slurm.fields["Restarts"] = "60"
    command = Command(tmp_path / run, ranks=ranks).start()
    command.save(2)
    assert (FROM_THE_START in command.reach_time_limit()) != is_requeued
    assert bool(slurm.requeued) == is_requeued


def test_training_resumed_with_another_rank_count_still_qualifies_for_a_requeue(slurm, tmp_path, monkeypatch):
    Command(tmp_path / "run", ranks=1, role="pretraining")
    slurm.fields["Restarts"] = "60"
    command = Command(tmp_path / "run", ranks=2, role="pretraining").start()
    monkeypatch.setattr(progress, "read_starts", lambda _: [SimpleNamespace(step=2)])
    command.save(4)
    command.reach_time_limit()
    assert slurm.requeued == ["7"]


def test_earlier_command_that_restarts_from_scratch_cannot_justify_endless_requeues(slurm, tmp_path):
    slurm.fields["Restarts"] = "60"
    Command(tmp_path / "first", ranks=1).end_with_progress()
    assert NO_PROGRESS in Command(tmp_path / "second").start().reach_time_limit()


def test_the_number_of_requeues_is_limited(slurm, tmp_path):
    Command(tmp_path / "run", ranks=1)
    slurm.fields["Restarts"] = "1000"
    command = Command(tmp_path / "run", ranks=1).start()
    command.save(2)
    assert "has been restarted 1,000 times" in command.reach_time_limit()
    assert slurm.requeued == []


def test_job_is_requeued_before_the_time_limit_even_if_its_tasks_do_not_stop(slurm, tmp_path, monkeypatch):
    monkeypatch.setattr(steps.LaunchSteps, "_send_notice", lambda _: False)
    command = Command(tmp_path / "run", ranks=1).start()
    command.save(2)
    assert command.executor.live([command.launch])
    slurm.time_left = "0:09"
    command.executor.held._query(None)
    wait_for(lambda: slurm.requeued)
    monkeypatch.setattr(steps.LaunchSteps, "request_stop", lambda self: self.end(0.0))
    command.reach_time_limit()
    assert slurm.requeued == ["7"]


@pytest.mark.parametrize(
    ("mode", "appends", "copies"), [("a", "0", False), ("t", "1", True), ("", "0", True), ("", "1", False)]
)
def test_output_file_that_a_requeue_would_empty_is_copied(tmp_path, monkeypatch, mode, appends, copies):
    output = tmp_path / "slurm-7.out"
    output.write_text("first start")
    read_job = requeue.Requeuer._read_job
    monkeypatch.setattr(requeue.Requeuer, "_read_job", lambda self: read_job(self) | {"StdOut": str(output)})
    monkeypatch.setenv("SLURM_OPEN_MODE", mode)
    monkeypatch.setattr(requeue, "read_config", lambda: {"JobFileAppend": appends})
    command = Command(tmp_path / "run").start()
    finish_shards(monkeypatch, 0)
    command.reach_time_limit()
    saved = [path.read_text() for path in tmp_path.glob("slurm-7.out.start-1")]
    assert saved == (["first start"] if copies else [])


@pytest.mark.parametrize(("ranks", "warns"), [(1, True), (2, False)])
def test_a_training_that_leaves_a_node_idle_gets_a_warning(slurm, tmp_path, caplog, ranks, warns):
    slurm.node_lines = ["Nodes=n[1-2] CPU_IDs=0-7 Mem=16000 GRES="]
    Command(tmp_path / "run", ranks=ranks, role="pretraining", tasks_per_node=1).start().reach_time_limit()
    assert ("uses 1 of the 2 nodes" in caplog.text) == warns


def test_local_and_slurm_executors_explain_that_the_requeue_flag_does_not_apply(caplog):
    make_executor(PlacementOptions(executor="local", requeue=True))
    make_executor(PlacementOptions(executor="slurm", requeue=True), only_look=True)
    assert "has no effect with --executor local" in caplog.text
    assert "--requeue is not needed" in caplog.text
    with pytest.raises(ConfigError, match="--no-requeue is not possible"):
        make_executor(PlacementOptions(executor="slurm", requeue=False), only_look=True)


@pytest.mark.parametrize("given", [None, True])
def test_requeue_flag_is_not_remembered_for_later_commands(tmp_path, given):
    save_placement(str(tmp_path), PlacementOptions(executor="allocation", requeue=True))
    assert load_placement(str(tmp_path), PlacementOptions(requeue=given)).requeue is given
