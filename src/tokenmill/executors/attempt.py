"""One attempt at one shard: the entry is called, its outputs are committed, and the attempt is recorded.

The entry is the job's function ``run(config, task)``. In a gang every rank calls the entry, and rank 0
collects the outputs of all ranks and commits them.

The order matters: outputs are written under private names and made durable, then the commit record is
published, then the attempt is recorded as done. A crash before the commit leaves files that are never read;
a crash after it leaves a finished shard.
"""

import functools
import itertools
import os
import socket
import time
import typing
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

import tokenmill
from tokenmill import storage
from tokenmill.config import values
from tokenmill.config.allowed_code import allow_imports
from tokenmill.errors import ConfigError, FixScope, GangError, StorageError, TokenmillError
from tokenmill.executors.attempt_end import ErrorRecorder, record_end
from tokenmill.executors.documents.attempts import watch_documents
from tokenmill.executors.entry_process import calling_entry
from tokenmill.executors.gangs.ending import errors_recorded_by
from tokenmill.executors.gangs.gpu_health import check_gpu_health, roll_call_seconds
from tokenmill.executors.gangs.hang import watch_for_hang
from tokenmill.executors.gangs.roll_call import call_roll, check_size, stop_check
from tokenmill.executors.kernel_needs import report_compiling
from tokenmill.native.compiling import around_compiling
from tokenmill.run_folder.attempt_log import open_attempt_log
from tokenmill.run_folder.files.job_pause import open_pause
from tokenmill.run_folder.jobs.hardware import read_hardware
from tokenmill.run_folder.jobs.job import Job, Shard, Task, TaskStopped, cpu_seconds
from tokenmill.run_folder.leases import Heartbeat, Overtaken
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.full import full_disk_error
from tokenmill.run_folder.quota.release import mark_unread, release_unread
from tokenmill.run_folder.task.document_watch import DocumentWatch, SearchStep
from tokenmill.run_folder.task.world import FileWorld, TaskWorld
from tokenmill.telemetry import Counters, Report

__all__ = ["TaskPosition", "attempt_name", "run_attempt", "shard_of"]

_PEER_SECONDS = 600.0
_POLL_SECONDS = 0.05
_PROGRESS_NAMES = 4


@dataclass(frozen=True, kw_only=True)
class TaskPosition:
    """Position of a task in its launch."""

    launch: str
    """Token of the launch."""
    index: int = 0
    """Number of the task in the launch."""
    num_tasks: int = 1
    """Tasks of the launch."""
    rank: int = 0
    world_size: int = 1
    """Ranks of the gang; 1 in an array."""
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
    """Number of times a supervisor has restarted the gang in this allocation; None without a supervisor."""
    on_slurm: bool = False
    """Whether SLURM or another scheduler has started the task, so that another node can take its work."""
    world: TaskWorld | None = None
    """The executor's connection between ranks; None: they communicate through files."""
    in_driver: bool = False
    """Whether the task runs in the driver's process, which must not be killed."""


def run_attempt(
    folder: JobFolder,
    shard: Shard,
    place: TaskPosition,
    stop: Callable[[], bool],
    heart: Heartbeat | None = None,
) -> str:
    """Attempt a shard; returns the outcome: done, late (another attempt was first), stopped or error.

    ``stop`` becomes ``Task.stop_requested``. ``heart`` interrupts the entry when another attempt has
    committed the shard.
    """
    record = new_record(folder, shard, place)
    return run_watched(folder, shard, place, stop, heart, record=record, watch=DocumentWatch())


def run_watched(
    folder: JobFolder,
    shard: Shard,
    place: TaskPosition,
    stop: Callable[[], bool],
    heart: Heartbeat | None = None,
    *,
    record: Mapping[str, Any],
    watch: DocumentWatch,
) -> str:
    """Attempt a shard under a new ``record``, while ``watch`` tracks the document that is being processed.

    Return an outcome of ``run_attempt``, or search if a document is suspected and the shard must start again.
    """
    job = folder.job
    attempt = record["attempt"]
    # Record the attempt first, so that the driver finds it if this process dies.
    folder.write_attempt(record)
    with open_attempt_log(folder, shard.index, attempt, place.rank) as log:
        log.info(
            "job %s, shard %d of %d, attempt %s, rank %d of %d, host %s, pid %d, tokenmill %s",
            *(job.name, shard.index, folder.num_shards(), attempt, place.rank, place.world_size),
            *(record["host"], record["pid"], tokenmill.__version__),
        )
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
            referable=folder.referable,
            unread=mark_unread_once(folder.url, place.launch) if job.release else frozenset(),
            hardware=read_hardware(folder.url) if job.resources.mean_gpus else None,
        )
        task.host = place.host
        task.opened_folder = folder
        task.world = place.world or _file_world(task)
        task.document_watch = watch
        errors = ErrorRecorder(folder, record, task)
        watching = _watch(folder, task, record, place, heart, errors)
        compiling = around_compiling(functools.partial(report_compiling, task))
        with watching, compiling, errors.deadline, errors_recorded_by(errors):
            outcome, error = _call(folder, task, place, record, heart, errors)
        log.info("outcome: %s", outcome)
    if outcome == "done" and not place.rank:
        release_unread(folder.url, task.unread, task.outputs)
    record_end(folder, record, task, outcome, error)
    return outcome


@functools.lru_cache(maxsize=1)
def mark_unread_once(job_url: str, launch: str) -> frozenset[str]:
    """Call ``mark_unread`` once for all shards of a launch. ``launch`` only serves as a key of the cache."""
    return mark_unread(job_url)


def attempt_name(place: TaskPosition, layout: str) -> str:
    """Name of a new attempt: unique, and for a gang the same on all its ranks."""
    if layout != "gang":
        return f"{place.launch}-{os.urandom(3).hex()}"
    step = f"n{place.step}" if place.step else ""
    return f"{place.launch}-s{place.segment}r{place.restart}{step}"


def new_record(folder: JobFolder, shard: Shard, place: TaskPosition, num_earlier: int = 0) -> dict[str, Any]:
    """Return the record of an attempt that starts now. ``num_earlier`` counts the shard's attempts so far."""
    job = folder.job
    intent = folder.intent(place.launch)
    in_launch = [place.segment, place.restart, place.step or 0] if job.layout == "gang" else [num_earlier]
    record: dict[str, Any] = {
        "shard": shard.index,
        "attempt": attempt_name(place, job.layout),
        "sequence": [folder.launch_number(place.launch), *in_launch],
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
    if job.layout == "gang":  # new progress resets the count of failures
        record["progress"] = _saved_progress(folder)
    return record


def _saved_progress(folder: JobFolder) -> list[str]:
    """Return the last names in the job's ``progress`` folder, or a training's newest complete checkpoint.

    Checkpoints by the clock have a new name every time, so a save that always fails would pass for progress.
    """
    names = storage.list_names(folder.at("progress"))
    steps = [name for name in names if name.startswith("step-")]
    if not (steps and storage.exists(folder.at("status"))):
        return names[-_PROGRESS_NAMES:]
    whole = (name for name in reversed(steps) if storage.exists(folder.at("progress", name, "index.json")))
    return list(itertools.islice(whole, 1))


def _file_world(task: Task) -> TaskWorld:
    return FileWorld(
        rank=task.rank,
        world_size=task.world_size,
        check=stop_check(task.stop_requested),
        url=storage.join(task.exchange_url, "world"),
    )


def _watch(
    folder: JobFolder,
    task: Task,
    record: Mapping[str, Any],
    place: TaskPosition,
    heartbeat: Heartbeat | None,
    errors: ErrorRecorder,
) -> AbstractContextManager[None]:
    """Return the attempt's watchdog: for stalled documents in an array, and for hangs in a gang."""
    if task.job.layout != "gang":
        return watch_documents(folder, task, record, heartbeat, may_exit=not place.in_driver)
    if place.in_driver:
        return nullcontext()
    end = functools.partial(_exit_on_hang, errors, place)
    url = folder.log_url(task.shard.index, task.attempt, task.rank)
    return watch_for_hang(task, end, storage.local_path(url) if storage.is_local(url) else None)


def _exit_on_hang(errors: ErrorRecorder, place: TaskPosition, error: GangError) -> None:
    """Record the hang and exit the process: the entry's thread may be stuck in native code."""
    folder, task = errors.folder, errors.task
    try:
        if not errors.is_recorded:  # else the hang only follows from that error
            record_end(folder, errors.record, task, "error", error)
        # On a cluster a node may be at fault, which the supervisor or the driver decides.
        if not place.on_slurm:
            folder.quarantine_if_due(task.shard.index)
    finally:
        os._exit(1)


def _call(
    folder: JobFolder,
    task: Task,
    place: TaskPosition,
    record: Mapping[str, Any],
    heartbeat: Heartbeat | None,
    errors: ErrorRecorder,
) -> tuple[str, BaseException | None]:
    """Call the entry and commit; returns the outcome and the error."""
    error: BaseException | None = None
    try:
        with _counting_requests(task), open_pause(folder.url).applied():
            outcome = _work_and_commit(folder, task, place, record, heartbeat)
    except TaskStopped:
        return "stopped", None
    except Overtaken:
        task.log.info("another attempt was first, or the shard was cancelled")
        outcome = "late"
    except SearchStep as step:
        task.log.warning("%s; the shard starts again", step, exc_info=step.__cause__ or step)
        outcome, error = "search", step
    except Exception as error_of_entry:
        raised = full_disk_error(error_of_entry, folder.run_url) or error_of_entry
        if isinstance(raised, ModuleNotFoundError) and raised.name:
            raised = values.missing_package(raised.name, task.job.entry)
        if isinstance(raised, TokenmillError):
            raised.scope_fix(FixScope(job=task.job.name))
        errors.log(error_of_entry)
        # The error may have come after the commit, and committed outputs must not be discarded.
        winner = _winner(folder, task)
        outcome, error = ("done", None) if winner == task.attempt else ("error", raised)
        if winner not in ("", task.attempt):  # its input may have been released by now
            outcome, error = "late", None
    if outcome != "done":
        _discard(folder, task, error)
    return outcome, error


@contextmanager
def _counting_requests(task: Task) -> typing.Iterator[None]:
    """Record the object store requests of the entry and the commit."""
    before = storage.requests()
    try:
        yield
    finally:
        if (after := storage.requests()) != before:
            task.findings["requests"] = dict(Counter(after) - Counter(before))


def _work_and_commit(
    folder: JobFolder, task: Task, place: TaskPosition, record: Mapping[str, Any], heartbeat: Heartbeat | None
) -> str:
    cpu_start = cpu_seconds()
    with calling_entry(task):
        _call_entry(folder, task, place, heartbeat)
    if task.rank:
        _send_outputs(folder, task)
        return "done"
    _gather_outputs(task)
    won = folder.commit(_commit_record(folder, task, record, cpu_seconds() - cpu_start))
    return "done" if won else "late"


def _call_entry(folder: JobFolder, task: Task, place: TaskPosition, heartbeat: Heartbeat | None) -> None:
    """Load the entry and its config, check that a gang's GPUs and ranks are ready, and call the entry."""
    allow_imports(task.job.allow_modules)
    # A notebook may have defined its function anew since the last attempt.
    load = values.load_entry if task.job.entry.startswith("__main__.") else _load_entry
    function, config_type = load(task.job.entry, f"job {task.job.name}")
    config: Any = values.build(config_type, task.job.config, where=f"job {task.job.name}, config")
    if task.job.layout == "gang":
        check_size(task)
        check_gpu_health(task)
    if task.world_size > 1:
        task.findings |= call_roll(task, folder.record["identity"], timeout_seconds=roll_call_seconds(task))
    task.signs += 1  # arms the hang watchdog
    with _own_children(task, place), heartbeat.interruptible() if heartbeat else nullcontext():
        function(config, task)


def _own_children(task: Task, place: TaskPosition) -> AbstractContextManager[None]:
    """Track the entry's child processes if the job is exclusive, which allows one attempt at a time."""
    if not task.job.kind.is_exclusive:
        return nullcontext()
    from tokenmill.executors.exclusive.children import has_foreign_threads, make_key, owning_children

    if place.in_driver and has_foreign_threads():  # what the caller's threads start would get the tag too
        return nullcontext()
    return owning_children(make_key(task.job_url, place.launch, place.index or place.rank), task.shard.index)


@functools.lru_cache(maxsize=1)
def _load_entry(entry: str, where: str) -> tuple[Callable[..., None], type[Any]]:
    """Entry function and config type, loaded once for all shards."""
    return values.load_entry(entry, where=where)


def _send_outputs(folder: JobFolder, task: Task) -> None:
    figures = folder.redactor.value(task.report.figures)
    task.publish(
        f"outputs-{task.rank}",
        {"outputs": task.outputs, "counters": task.counters.values, "figures": figures},
    )


def _gather_outputs(task: Task) -> None:
    """Rank 0 waits for the outputs of its peers and merges them in order of ranks."""
    deadline, check = time.monotonic() + _PEER_SECONDS, stop_check(task.stop_requested)
    for rank in range(1, task.world_size):
        while (sent := task.published(f"outputs-{rank}")) is None:
            if time.monotonic() > deadline:
                raise GangError(
                    "a rank did not finish",
                    where=f"job {task.job.name}, rank {rank} of {task.world_size}",
                    expected=f"its outputs within {_PEER_SECONDS:.0f} s of rank 0's",
                    fix="read its log in the job folder",
                )
            check()
            time.sleep(_POLL_SECONDS)
        task.outputs.extend(sent["outputs"])
        task.counters.merge(Counters(sent["counters"]))
        merged = Report(figures=task.report.figures)
        merged.merge(sent["figures"])


def _commit_record(
    folder: JobFolder, task: Task, record: Mapping[str, Any], cpu_seconds: float
) -> dict[str, Any]:
    return {
        "shard": task.shard.index,
        "attempt": task.attempt,
        "identity": folder.record["identity"],
        "inputs": folder.plan_inputs,
        "host": record["host"],
        "started": record["started"],
        "ended": time.time(),
        "seconds": time.time() - record["started"],
        "cpu_seconds": cpu_seconds + task.helper_cpu_seconds,
        "outputs": sorted(task.outputs, key=lambda output: output["name"]),
        "counters": task.counters.values,
        "figures": folder.redactor.value(task.report.figures),
    }


def _winner(folder: JobFolder, task: Task) -> str:
    """The attempt that has committed the task's shard; empty if none has, or if that is unknown."""
    try:
        return str(folder.committed(task.shard.index)["attempt"])
    except (TokenmillError, OSError):
        return ""


def _discard(folder: JobFolder, task: Task, error: BaseException | None) -> None:
    """Remove the private files of an attempt that will not be committed; ``tokenmill gc`` finds what stays.

    They are kept if a record may still refer to them: on stores without exclusive creation, and after a
    store failed to confirm whether it took the record.
    """
    if isinstance(error, StorageError) and not storage.is_local(folder.url):
        return
    with suppress(StorageError):  # do not mask the attempt's own error
        if not storage.is_exclusive(folder.url):
            return
        for output in task.outputs:
            if task.attempt in output["path"]:  # adopted files belong to the job's progress
                storage.remove(folder.at(output["path"]))


def shard_of(folder: JobFolder, job: Job) -> Shard:
    """The one shard of a gang.

    Raises:
        ConfigError: the job has several.
    """
    shards = folder.ensure_plan()
    if len(shards) != 1:
        raise ConfigError("a gang has one shard", where=f"job {job.name}", got=f"{len(shards)} shards")
    return shards[0]
