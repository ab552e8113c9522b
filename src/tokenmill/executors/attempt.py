"""Run one attempt at one shard, and commit its outputs.

Array tasks and the ranks of a gang (a job whose tasks run together, as in training) both use this module. An
attempt calls the job's entry, which is its function ``run(config, task)``, exactly once:

1. Record the attempt as running, so that the driver finds it if this process dies.
2. Call the entry. It writes its outputs durably, under names that no other attempt uses.
3. Commit: create the shard's commit record, which lists the outputs. Only the first attempt can create it.
4. Record the attempt's outcome.

A crash before step 3 leaves files that are never read, and a crash after it leaves a finished shard. In a
gang every rank calls the entry, and rank 0 collects the outputs of all ranks and commits them.
"""

import functools
import os
import socket
import time
import typing
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Literal

import tokenmill
from tokenmill import storage
from tokenmill.base.jit.compiling import around_compiling
from tokenmill.config import values
from tokenmill.config.allowed_code import allow_imports
from tokenmill.errors import ConfigError, GangError
from tokenmill.executors.attempt_end import (
    ErrorRecorder,
    discard_outputs,
    explain_error,
    find_winner,
    record_end,
)
from tokenmill.executors.documents.attempts import watch_documents
from tokenmill.executors.entry_process import calling_entry
from tokenmill.executors.gangs.ending import errors_recorded_by
from tokenmill.executors.gangs.gpu_health import check_gpu_health, roll_call_seconds
from tokenmill.executors.gangs.hang import watch_for_hang
from tokenmill.executors.gangs.roll_call import call_roll, check_size, stop_check
from tokenmill.executors.kernel_needs import report_compiling
from tokenmill.run_folder.attempt_log import open_attempt_log
from tokenmill.run_folder.changes import check_input_versions
from tokenmill.run_folder.files.job_pause import open_pause
from tokenmill.run_folder.files.logs import locate_log
from tokenmill.run_folder.jobs.hardware import read_hardware
from tokenmill.run_folder.jobs.job import Job, Shard, Task, TaskStopped, cpu_seconds
from tokenmill.run_folder.leases import Heartbeat, Overtaken
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.release import mark_unread, release_unread
from tokenmill.run_folder.reporting.telemetry import Counters
from tokenmill.run_folder.task.document_watch import DocumentWatch, SearchStep
from tokenmill.run_folder.task.world import FileWorld, TaskWorld

AttemptOutcome = Literal[
    "done",  # the outputs are committed
    "late",  # another attempt committed first, or the job was cancelled
    "stopped",  # the entry stopped on request
    "error",
    "search",  # a bad document is suspected, and the shard must start again to find and skip it
]

_PEER_SECONDS = 600.0
"""Time for which rank 0 waits for the outputs of the other ranks."""
_POLL_SECONDS = 0.05
_MAX_PROGRESS_NAMES = 4
"""Number of file names from the ``progress`` folder that a gang's attempt record keeps."""


@dataclass(frozen=True, kw_only=True)
class TaskPosition:
    """Position of a task in its launch, which is the set of tasks that were started together."""

    launch: str
    """The random token that identifies the launch."""
    index: int = 0
    """Index of the task in the launch."""
    num_tasks: int = 1
    """Number of tasks in the launch."""
    rank: int = 0
    world_size: int = 1
    """Number of ranks in the gang, or 1 in an array job."""
    local_rank: int = 0
    """Rank within the node."""
    host: str = field(default_factory=socket.gethostname)
    scheduler_id: str = ""
    """The scheduler's id of the task."""
    segment: int = 0
    """Index of a gang's submission in the launch's chain of submissions."""
    restart: int = 0
    """Number of times the scheduler has requeued this submission of a gang."""
    step: int | None = None
    """Number of times a supervisor has restarted the gang in this allocation.

    None if the task has no supervisor.
    """
    on_slurm: bool = False
    """Whether SLURM or another scheduler has started the task, so that another node can take its work."""
    world: TaskWorld | None = None
    """The executor's communication channel between ranks. If None, the ranks communicate through files."""
    in_driver: bool = False
    """Whether the task runs in the driver's process, which must not be killed."""

    @property
    def has_scheduler(self) -> bool:
        """Whether a scheduler started the task. An alias of ``on_slurm``, which predates other schedulers."""
        return self.on_slurm

    @property
    def has_supervisor(self) -> bool:
        """Whether a supervisor process restarts the gang's ranks after a failure."""
        return self.step is not None


def run_attempt(
    folder: JobFolder,
    shard: Shard,
    place: TaskPosition,
    stop: Callable[[], bool],
    heart: Heartbeat | None = None,
) -> AttemptOutcome:
    """Attempt a shard, and return the outcome.

    Args:
        folder: the job's folder.
        shard: the piece of input to work on.
        place: position of this task in its launch.
        stop: returns True once the entry should save its progress and stop.
        heart: the task's heartbeat, which interrupts the entry if another attempt commits the shard.
    """
    record = new_record(folder, shard, place)
    return run_watched(folder, shard, place, stop, heart, record=record, watch=DocumentWatch())


def run_watched(
    folder: JobFolder,
    shard: Shard,
    place: TaskPosition,
    stop: Callable[[], bool],
    heartbeat: Heartbeat | None = None,
    *,
    record: Mapping[str, Any],
    watch: DocumentWatch,
) -> AttemptOutcome:
    """Attempt a shard like ``run_attempt``, with a record and a document tracker from the caller.

    ``record`` comes from ``new_record``. ``watch`` tracks the document that the entry is processing.
    """
    job = folder.job
    attempt = record["attempt"]
    folder.write_attempt(record)  # step 1
    with open_attempt_log(folder, shard.index, attempt, place.rank) as log:
        log.info(
            "job %s, shard %d of %d, attempt %s, rank %d of %d, host %s, pid %d, tokenmill %s",
            job.name,
            shard.index,
            folder.num_shards(),
            attempt,
            place.rank,
            place.world_size,
            record["host"],
            record["pid"],
            tokenmill.__version__,
        )
        # The task is all that the entry sees: its shard, its log, and the means to write outputs.
        task = Task(
            job=job,
            shard=shard,
            num_shards=folder.num_shards() or 1,
            attempt=attempt,
            job_url=folder.url,
            rank=place.rank,
            world_size=place.world_size,
            local_rank=place.local_rank,
            log=log,
            stop_requested=stop,
            redact=folder.redactor.text,
            referable=folder.referable,  # inputs that may become outputs without a copy
            # The output ports that no job will read. Their files are deleted after the commit.
            unread=mark_unread_once(folder.url, place.launch) if job.release else frozenset(),
            hardware=read_hardware(folder.url, job.name) if job.resources.mean_gpus else None,
        )
        task.host = place.host
        task.opened_folder = folder
        task.world = place.world or _connect_through_files(task)  # how a gang's ranks communicate
        task.document_watch = watch
        errors = ErrorRecorder(folder, record, task)
        outcome, error = _Attempt(folder, task, place, record, heartbeat, errors).run()  # steps 2 and 3
        log.info("outcome: %s", outcome)
    if outcome == "done" and place.rank == 0:
        release_unread(folder.url, task.unread, task.outputs)  # deletes the outputs that no job will read
    record_end(folder, record, task, outcome, error)  # step 4
    return outcome


@dataclass
class _Attempt:
    """The middle of an attempt: calling the job's entry function and committing its outputs."""

    folder: JobFolder
    task: Task
    place: TaskPosition
    record: Mapping[str, Any]
    heartbeat: Heartbeat | None
    errors: ErrorRecorder

    def run(self) -> tuple[AttemptOutcome, BaseException | None]:
        """Call the entry and commit. Return the outcome, and the exception if one explains the outcome."""
        task = self.task
        error: BaseException | None = None
        with (
            self._watchdog(),
            around_compiling(functools.partial(report_compiling, task)),  # shows when kernels compile
            self.errors.deadline,  # limits the time of a rank's cleanup after an error
            errors_recorded_by(self.errors),  # lets the entry record its error before that cleanup
        ):
            try:
                # If a server throttles one task of the job, the shared pause makes all tasks wait.
                with _counting_requests(task), open_pause(self.folder.url).applied():
                    outcome = self._work_and_commit()
            except TaskStopped:
                return "stopped", None
            except Overtaken:
                task.log.info("another attempt committed this shard first, or the shard was cancelled")
                outcome = "late"
            except SearchStep as step:
                task.log.warning("%s; restarting the shard", step, exc_info=step.__cause__ or step)
                outcome = "search"
                error = step
            except Exception as raised:
                outcome, error = self._handle_error(raised)
            if outcome != "done":
                discard_outputs(self.folder, task, error)
        return outcome, error

    def _work_and_commit(self) -> AttemptOutcome:
        """Call the entry. Then rank 0 commits the outputs, and any other rank sends its list to rank 0."""
        cpu_start = cpu_seconds()
        with calling_entry(self.task):  # turns the entry's sys.exit into an error
            self._call_entry()
        if self.task.rank != 0:
            _send_outputs(self.folder, self.task)
            return "done"
        _gather_outputs(self.task)
        commit_record = self._build_commit_record(cpu_seconds() - cpu_start)
        is_first = self.folder.commit(commit_record)
        return "done" if is_first else "late"

    def _call_entry(self) -> None:
        """Load the entry and its config, check the inputs and a gang's GPUs and ranks, and call the entry."""
        task = self.task
        allow_imports(task.job.allow_modules)
        # A notebook may have redefined its function since the last attempt, so that one is not cached.
        load = values.load_entry if task.job.entry.startswith("__main__.") else _load_entry
        function, config_type = load(task.job.entry, f"job {task.job.name}")
        config: Any = values.build(config_type, task.job.config, where=f"job {task.job.name}, config")
        check_input_versions(task)
        if task.job.layout == "gang":
            check_size(task)
            check_gpu_health(task)
        if task.world_size > 1:
            # The roll call waits for all ranks. The clock skew that it measures goes into the record.
            identity = self.folder.record["identity"]
            clock_skew = call_roll(task, identity, timeout_seconds=roll_call_seconds(task))
            task.findings |= clock_skew
        task.signs += 1  # a sign of progress; the hang watchdog starts timing at the first one
        interruptible = self.heartbeat.interruptible() if self.heartbeat else nullcontext()
        with self._track_children(), interruptible:
            function(config, task)

    def _build_commit_record(self, used_cpu_seconds: float) -> dict[str, Any]:
        task = self.task
        return {
            "shard": task.shard.index,
            "attempt": task.attempt,
            "identity": self.folder.record["identity"],
            "inputs": self.folder.plan_inputs,
            "host": self.record["host"],
            "started": self.record["started"],
            "ended": time.time(),
            "seconds": time.time() - self.record["started"],
            "cpu_seconds": used_cpu_seconds + task.helper_cpu_seconds,
            "outputs": sorted(task.outputs, key=lambda output: output["name"]),
            "counters": task.counters.values,
            "figures": self.folder.redactor.value(task.report.figures),
        }

    def _handle_error(self, raised: Exception) -> tuple[AttemptOutcome, Exception | None]:
        """Log an exception, and return the attempt's outcome and the error to record.

        The exception counts as a failure only if no attempt has committed the shard.
        """
        error = explain_error(self.folder, self.task, raised)
        self.errors.log(raised)
        winner = find_winner(self.folder, self.task)
        if winner == self.task.attempt:  # the error came after the commit, so the outputs must stay
            return "done", None
        if winner:  # the input of a finished shard may have been deleted, which would explain the error
            return "late", None
        return "error", error

    def _watchdog(self) -> AbstractContextManager[None]:
        """Return a context that detects a stalled document in an array, or a hang in a gang."""
        task = self.task
        may_exit = not self.place.in_driver
        if task.job.layout != "gang":
            return watch_documents(self.folder, task, self.record, self.heartbeat, may_exit=may_exit)
        if not may_exit:
            return nullcontext()
        on_hang = functools.partial(self.errors.exit_on_hang, has_scheduler=self.place.has_scheduler)
        log_url = self.folder.log_url(task.shard.index, task.attempt, task.rank)
        return watch_for_hang(task, on_hang, locate_log(self.folder.run_url, log_url))

    def _track_children(self) -> AbstractContextManager[None]:
        """Return a context that kills the entry's child processes if the entry fails.

        This applies only to an exclusive job, which writes outside the run folder, so that its attempts must
        never overlap.
        """
        if not self.task.job.kind.is_exclusive:
            return nullcontext()
        from tokenmill.executors.exclusive.children import has_foreign_threads, make_key, owning_children

        if self.place.in_driver and has_foreign_threads():
            return nullcontext()  # the children of the user's other threads would be killed too
        task_or_rank = self.place.index or self.place.rank
        key = make_key(self.task.job_url, self.place.launch, task_or_rank)
        return owning_children(key, self.task.shard.index)


@functools.lru_cache(maxsize=1)
def _load_entry(entry: str, where: str) -> tuple[Callable[..., None], type[Any]]:
    """Return a job's entry function and config type, cached so that all shards share one load."""
    return values.load_entry(entry, where=where)


@functools.lru_cache(maxsize=1)
def mark_unread_once(job_url: str, launch: str) -> frozenset[str]:
    """Mark and return the outputs that no job reads and that ``job.release`` allows to delete.

    ``launch`` is only a key of the cache, so that a task does this once for all its shards.
    """
    return mark_unread(job_url)


@contextmanager
def _counting_requests(task: Task) -> typing.Iterator[None]:
    """Count the object store requests made inside the block, and add them to the attempt's record."""
    before = storage.requests()
    try:
        yield
    finally:
        after = storage.requests()
        if after != before:
            task.findings["requests"] = dict(Counter(after) - Counter(before))


# The ranks of a gang.


def shard_of(folder: JobFolder, job: Job) -> Shard:
    """Return the single shard of a gang job.

    Raises:
        ConfigError: the job does not have exactly one shard.
    """
    shards = folder.ensure_plan()
    if len(shards) != 1:
        raise ConfigError(
            "a gang job must have exactly one shard", where=f"job {job.name}", got=f"{len(shards)} shards"
        )
    return shards[0]


def _connect_through_files(task: Task) -> TaskWorld:
    """Return a channel through which the ranks of a gang communicate by files in the job's folder."""
    return FileWorld(
        rank=task.rank,
        world_size=task.world_size,
        check=stop_check(task.stop_requested),
        url=storage.join(task.exchange_url, "world"),
    )


def _send_outputs(folder: JobFolder, task: Task) -> None:
    """Pass this rank's list of outputs, its counters and its figures to rank 0."""
    figures = folder.redactor.value(task.report.figures)
    task.publish(
        f"outputs-{task.rank}",
        {"outputs": task.outputs, "counters": task.counters.values, "figures": figures},
    )


def _gather_outputs(task: Task) -> None:
    """On rank 0, wait for the outputs of the other ranks and merge them in rank order."""
    deadline = time.monotonic() + _PEER_SECONDS
    raise_if_stopped = stop_check(task.stop_requested)
    for rank in range(1, task.world_size):
        while (sent := task.published(f"outputs-{rank}")) is None:
            if time.monotonic() > deadline:
                raise GangError(
                    "a rank did not finish in time",
                    where=f"job {task.job.name}, rank {rank} of {task.world_size}",
                    expected=f"its outputs within {_PEER_SECONDS:.0f} s of rank 0's",
                    fix="read its log in the job folder",
                )
            raise_if_stopped()
            time.sleep(_POLL_SECONDS)
        task.outputs.extend(sent["outputs"])
        task.counters.merge(Counters(sent["counters"]))
        task.report.merge(sent["figures"])


# The record of a new attempt.


def attempt_name(place: TaskPosition, layout: str) -> str:
    """Return a unique name for a new attempt. All ranks of a gang get the same name."""
    if layout != "gang":
        return f"{place.launch}-{os.urandom(3).hex()}"
    step = f"n{place.step}" if place.step else ""
    return f"{place.launch}-s{place.segment}r{place.restart}{step}"


def new_record(folder: JobFolder, shard: Shard, place: TaskPosition, num_earlier: int = 0) -> dict[str, Any]:
    """Return the record of an attempt that starts now. ``num_earlier`` counts the shard's attempts so far."""
    job = folder.job
    intent = folder.intent(place.launch)  # the launch's resources may differ from those of the job
    # "sequence" orders the attempts at a shard without relying on the clocks of the nodes.
    order_in_launch = (
        [place.segment, place.restart, place.step or 0] if job.layout == "gang" else [num_earlier]
    )
    record: dict[str, Any] = {
        "shard": shard.index,
        "attempt": attempt_name(place, job.layout),
        "sequence": [folder.launch_number(place.launch), *order_in_launch],
        "rank": place.rank,
        "world_size": place.world_size,
        "launch": place.launch,
        "host": place.host,
        "task": place.index,
        "scheduler_id": place.scheduler_id,
        "memory_bytes": intent.get("memory_bytes", job.resources.memory_bytes),
        "time_seconds": intent.get("time_seconds", job.resources.time_seconds),
        "pid": os.getpid(),
        "started": time.time(),
        "outcome": "running",
    }
    if job.layout == "gang":  # only the failures since the last saved progress use up retries
        record["progress"] = list_saved_progress(folder)
    return record


def list_saved_progress(folder: JobFolder) -> list[str]:
    """Return names from the job's ``progress`` folder, which change whenever the gang saves.

    For a training job, this is the name of the newest complete checkpoint, if any. For other jobs, these are
    the last few names in the folder.
    """
    names = storage.list_names(folder.at("progress"))
    checkpoints = [name for name in names if name.startswith("step-")]
    is_training = bool(checkpoints) and storage.exists(folder.at("status"))
    if not is_training:
        return names[-_MAX_PROGRESS_NAMES:]
    # Only a complete checkpoint counts, or a save that always fails would pass for progress.
    for name in reversed(checkpoints):
        if storage.exists(folder.at("progress", name, "index.json")):
            return [name]
    return []
