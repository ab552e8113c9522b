"""State of a run, read from its folder and from SLURM's queue.

<run>/
run.json             recipe, version, and the folder of every job
driver.json          the driver that works on it, if one does; drivers/ counts those that did
jobs/<name>-<identity>/   see ``tokenmill.executors.ledger``
latest/<name>/<port>/     links to what complete jobs have written, see ``tokenmill.executors.latest``
report.json, report.html
"""

import contextlib
import shlex
import socket
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from tokenmill import storage
from tokenmill.errors import ConfigError, DivergenceError, InputError, TokenmillError
from tokenmill.executors.activity import Activity, activity_of, resume_hint
from tokenmill.executors.backends.queues import queue_access
from tokenmill.executors.documents.stalls import read_stall
from tokenmill.executors.evidence.last_failure import describe_last_failure
from tokenmill.executors.launch import is_queued
from tokenmill.executors.leases import is_running, machine_id
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.planning.sweep import recorded_sweep
from tokenmill.executors.quota.layout import locate_job
from tokenmill.executors.record.files import has_manifest, is_job, locate_run_file
from tokenmill.executors.submissions import (
    QueueAnswer,
    Submission,
    controllers_of,
    submission_of,
    submissions_of,
    warn_once,
)
from tokenmill.executors.waiting.episodes import WaitEpisode
from tokenmill.object_store.names import RUN_JSON
from tokenmill.telemetry import Number
from tokenmill.values import unknown

__all__ = [
    "DRIVER_SILENCE_SECONDS",
    "JobStatus",
    "State",
    "diverged_jobs",
    "driver_of",
    "excused_jobs",
    "find_shard",
    "folders_of",
    "is_on_this_machine",
    "job_status",
    "missing_log_hint",
    "queue_of",
    "read_run",
    "recipe_status",
    "refuse_swept",
]

BEING_CANCELLED = "it is being cancelled: its tasks have not stopped yet"
State = Literal["waiting", "planned", "running", "complete", "failed", "cancelled", "stopped"]
DRIVER_SILENCE_SECONDS = 20.0
"""Time without a heartbeat after which a driver whose process cannot be seen is presumed dead."""
_CHECK_ENTRIES = "tokenmill.doctor."
"""Prefix of the entries that get a new folder at every call, although no option has changed."""


@dataclass(frozen=True, kw_only=True)
class JobStatus:
    """State of one job of a run."""

    name: str
    state: State
    """waiting: for parents; planned: shards known; running: tasks work; failed: shards quarantined;
    stopped: it was launched, and now nothing runs or is queued that would continue it."""
    num_shards: int | None
    """Shards of the plan; None before there is one."""
    done: int
    """Shards with a commit record."""
    failed: int
    """Shards in quarantine."""
    running: int
    """Shards leased in the newest launch and not done."""
    folder: str
    counters: Mapping[str, Number] = field(default_factory=dict)
    """Counters of the manifest; empty before the job is complete."""
    seconds: float = 0.0
    """Task seconds spent in committed attempts."""
    message: str = ""
    """Failure reason, progress message of a running attempt, or state of the submission."""
    left_seconds: float | None = None
    """Remaining time of a shard, as its attempt reported last; None if unknown."""
    activity: str = ""
    """State of its newest launch on SLURM, as ``Activity.kind``; empty if there is none."""
    shard_share: float | None = None
    """The share that is done of the shard of ``left_seconds``; None if unknown."""
    is_stalled: bool = False
    """Whether a shard has stalled on a document, which ``message`` then names."""
    is_cancelled: bool = False
    """Whether a user has cancelled it; it is ``running`` until its tasks have stopped."""


def read_run(run_url: str) -> dict[str, Any]:
    """Content of run.json.

    Raises:
        InputError: the folder is not a run.
    """
    url = locate_run_file(run_url)
    if not storage.exists(url):
        raise InputError(
            "no run in this folder",
            where=run_url,
            expected=RUN_JSON,
            fix="check the path, or start one with tokenmill run RECIPE --run-dir FOLDER; "
            "`tokenmill recipes` lists the recipes",
        )
    return dict(storage.read_json(url))


def folders_of(run_url: str, job: str = "") -> dict[str, JobFolder]:
    """Folders of a run's jobs by name, in order of the graph; of one job if it is named.

    Raises:
        InputError: the folder is not a run.
        ConfigError: no such job.
    """
    rows = {row["name"]: row["folder"] for row in read_run(run_url)["jobs"]}
    if job and job not in rows:
        raise unknown("job", job, rows, run_url)
    base = storage.absolute(run_url)
    return {name: JobFolder(locate_job(base, rows[name])) for name in rows if name == (job or name)}


def find_replaced_folders(run_url: str) -> dict[str, list[JobFolder]]:
    """Return by a job's name the folders in which it was left unfinished when its options were changed.

    A complete folder of other options is a result of its own, and is left out; so is an earlier check of
    ``doctor``. Read the attempts of these folders within ``skip_if_damaged``.
    """
    root = storage.join(storage.absolute(run_url), "jobs")
    current = {row["name"]: row["folder"].rpartition("/")[2] for row in read_run(run_url)["jobs"]}
    found: dict[str, list[JobFolder]] = {}
    for name in storage.list_names(root):
        job = name.rpartition("-")[0]
        url = storage.join(root, name)
        if current.get(job, name) == name:
            continue
        with skip_if_damaged(url):
            folder = JobFolder(url)
            if not is_job(url) or has_manifest(url) or folder.job.entry.startswith(_CHECK_ENTRIES):
                continue
            folder.launch_order()  # raises for a damaged record of a launch, which every caller would meet
            found.setdefault(folder.job.name, []).append(folder)
    return found


@contextlib.contextmanager
def skip_if_damaged(replaced_url: str) -> Iterator[None]:
    """Warn and leave the block if it cannot read a replaced folder, which must not hide the run."""
    try:
        yield
    except (TokenmillError, OSError, KeyError, TypeError, ValueError) as error:
        reason = f"{type(error).__name__}: {error}"
        if isinstance(error, TokenmillError):
            reason = f"{error.what}: {error.where}"
        warn_once(f"the attempts with earlier options in {replaced_url} are left out; {reason}")


def diverged_jobs(run_url: str) -> set[str]:
    """Return the jobs of a sweep whose training has diverged, and all jobs that wait for one of them."""
    run = read_run(run_url)
    found: set[str] = set()
    if (sweep := recorded_sweep(run)) is None:
        return found
    for row in run["jobs"]:
        folder = JobFolder(storage.join(storage.absolute(run_url), row["folder"]))
        failures = folder.final_failures().values() if row["name"] in sweep.jobs else ()
        has_diverged = any(failure.error_type == DivergenceError.__name__ for failure in failures)
        if found & set(row["parents"]) or has_diverged:
            found.add(row["name"])
    return found


def excused_jobs(run_url: str) -> set[str]:
    """Return the jobs without which a run is complete: those of ``diverged_jobs``.

    There are none if all copies of a job have diverged.
    """
    diverged = diverged_jobs(run_url)
    if not diverged or (sweep := recorded_sweep(read_run(run_url))) is None:
        return set()
    origins = {job.origin for job in sweep.jobs.values()}
    remaining = {job.origin for name, job in sweep.jobs.items() if name not in diverged}
    return diverged if remaining == origins else set()


def refuse_swept(run_url: str, job: str, port: str) -> None:
    """Refuse to take a job's output for that of the whole run if the job is one of a sweep's copies.

    Raises:
        InputError: it is.
    """
    sweep = recorded_sweep(read_run(run_url))
    if sweep and job in sweep.jobs:
        option = "--tokenizer " if port == "tokenizer" else ""
        named = option + shlex.quote(f"{run_url}:{job}.{port}")
        raise InputError(
            f"the run is a sweep, and has a {port} for each member",
            where=run_url,
            fix=f"name one, such as {named}; `tokenmill report {shlex.quote(run_url)}` shows the best",
        )


def find_shard(run_url: str, target: str, replaced: Sequence[JobFolder] = ()) -> tuple[str, int | None]:
    """Name of a job, and number of a shard if there is one, from ``JOB`` or ``JOB/SHARD``.

    The shard may also be one of the job's ``replaced`` folders.

    Raises:
        InputError: the folder is not a run.
        ConfigError: no such job or shard.
    """
    job, slash, shard = target.partition("/")
    folders = folders_of(run_url, job)
    if not slash:
        return job, None
    num_shards = folders[job].num_shards() if job else None
    for folder in replaced:
        with skip_if_damaged(folder.url):
            if num_earlier := folder.num_shards():
                num_shards = max(num_shards or 0, num_earlier)
    if not num_shards:
        raise ConfigError(
            "the job has no shards yet" if num_shards is None else "the job has no shards",
            where=f"job {job}",
            got=target,
            fix=f"tokenmill status {shlex.quote(run_url)}",
        )
    if not (shard.isdigit() and int(shard) < num_shards):
        raise ConfigError(
            "no such shard",
            where=f"job {job}",
            expected=f"a number below {num_shards}",
            got=shard or "nothing",
        )
    return job, int(shard)


def driver_of(run_url: str) -> dict[str, Any] | None:
    """The driver that works on a run, from driver.json; None if there is none or it is gone.

    One whose process cannot be seen from here is gone if its host has rebooted or its heartbeat is old.
    """
    url = storage.join(run_url, "driver.json")
    if not storage.exists(url):
        return None
    try:
        driver = dict(storage.read_json(url))
    except InputError:
        if storage.exists(url):  # else the driver has just ended
            raise
        return None
    if is_on_this_machine(driver):
        if (runs := is_running(driver["pid"], driver["started"])) is not None:
            return driver if runs else None
    elif driver["host"] == socket.gethostname() and not machine_id().startswith(_boot_id(driver)):
        return None
    return None if (storage.age_seconds(url, run_url) or 0.0) > DRIVER_SILENCE_SECONDS else driver


def _boot_id(driver: Mapping[str, Any]) -> str:
    return str(driver["machine"]).partition(":")[0]


def is_on_this_machine(driver: Mapping[str, Any]) -> bool:
    """Whether a driver's process id is one of this host, since its last boot."""
    return driver["host"] == socket.gethostname() and driver.get("machine") in (None, machine_id())


def queue_of(run_url: str) -> QueueAnswer:
    """SLURM's queue for one poll of a run's jobs: at most one ``squeue``, and none if no job needs it."""

    def submissions() -> Iterable[Submission]:
        folders = folders_of(run_url).values()
        incomplete = [folder for folder in folders if not has_manifest(folder.url)]
        return [*submissions_of(incomplete), *controllers_of(run_url)]

    return queue_access().view_queue(submissions)


def recipe_status(run_url: str) -> list[JobStatus]:
    """State of every job of a run, in order of the graph.

    Raises:
        InputError: the folder is not a run.
    """
    driven = driver_of(run_url) is not None
    queue = queue_of(run_url)
    folders = [JobFolder(storage.join(run_url, row["folder"])) for row in read_run(run_url)["jobs"]]
    return [job_status(folder, driven=driven, queue=queue) for folder in folders]


def job_status(folder: JobFolder, *, driven: bool = True, queue: QueueAnswer | None = None) -> JobStatus:
    """State of a job.

    Args:
        folder: the job's folder.
        driven: whether a driver is running; without one only SLURM tasks can be alive.
        queue: from ``queue_of``; without it SLURM is not asked, and heartbeats decide.
    """
    manifest = folder.manifest()
    if manifest is None:
        status = _incomplete_status(folder, driven, queue)
        # the job may have been completed and left the queue since its manifest was missed
        manifest = folder.manifest() if status.state == "stopped" else None
        if manifest is None:
            return status
    return JobStatus(
        name=str(folder.record["job"]["name"]),
        state="complete",
        num_shards=manifest["num_shards"],
        done=manifest["num_shards"],
        failed=0,
        running=0,
        folder=folder.url,
        counters=manifest["counters"],
        seconds=manifest["seconds"],
    )


def _incomplete_status(folder: JobFolder, driven: bool, queue: QueueAnswer | None) -> JobStatus:
    launch = next(reversed(folder.launch_order()), "")
    activity = Activity("ended" if launch and not driven else "unknown")  # processes end with their driver
    has_queue = bool(launch) and is_queued(folder, launch)
    if has_queue:
        activity = activity_of(folder, launch, queue)
    num_shards, done, quarantined = folder.num_shards(), folder.done(), folder.quarantined()
    may_run = bool(launch) and activity.kind in ("running", "unknown")
    leased = set(folder.leased(launch)) - done - set(quarantined) if may_run else set()
    state: State = "waiting" if num_shards is None else "planned"
    message = activity.message
    progress: Mapping[str, Any] = {}
    is_cancelled = folder.is_cancelled()
    if quarantined:
        state, message = "failed", _reasons(quarantined)
    elif is_cancelled:
        state, message = _cancelled_state(activity)
    elif leased:
        state = "running"
        progress = {} if message else read_progress(folder, leased)
        message = message or str(progress.get("text", ""))
    elif activity.kind == "ended" and not driven:
        is_continued = queue is not None and queue.has_controller()
        state = state if is_continued else "stopped"
        message = (
            "; ".join(filter(None, ["a queued controller continues it", _read_refusal(folder)]))
            if is_continued
            else _stopped_message(folder, launch, message)
        )
    elif activity.kind == "running" and folder.job.layout == "gang":
        state, message = "running", message or "its nodes are allocated, and its ranks are starting"
    elif activity.kind != "queued" and (refusal := _read_refusal(folder)):
        message = refusal
    elif launch:
        message = message or _submission_message(folder, launch)
    return JobStatus(
        name=str(folder.record["job"]["name"]),
        state=state,
        num_shards=num_shards,
        done=len(done),
        failed=len(quarantined),
        running=len(leased),
        folder=folder.url,
        message=message if quarantined or is_cancelled else _with_last_failure(folder, message),
        left_seconds=progress.get("left_seconds"),
        shard_share=progress.get("share"),
        is_cancelled=is_cancelled,
        is_stalled=progress.get("is_stalled", False),
        activity=activity.kind if has_queue else "",
    )


def _with_last_failure(folder: JobFolder, message: str) -> str:
    is_gang = folder.record["job"].get("layout") == "gang"
    failure = describe_last_failure(folder.url) if is_gang else ""
    return message if failure in message else "; ".join(filter(None, [message, failure]))


def _read_refusal(folder: JobFolder) -> str:
    if not storage.is_local(folder.url):  # a request to an object store at every poll would cost money
        return ""
    return WaitEpisode(folder.run_url, str(folder.record["job"]["name"])).read_refusal()


def _cancelled_state(activity: Activity) -> tuple[State, str]:
    """State and message of a job that a user has cancelled; it runs until its tasks have stopped."""
    if activity.kind == "running":
        return "running", BEING_CANCELLED
    if activity.kind == "queued":
        return "cancelled", f"it will end as soon as it starts; still {activity.message}"
    return "cancelled", ""


def _stopped_message(folder: JobFolder, launch: str, reason: str) -> str:
    message = f"nothing runs or is queued; {resume_hint(folder)}"
    if reason := _read_refusal(folder) or WaitEpisode(folder.run_url).read_refusal() or reason:
        return f"{message}; {reason}"
    if tail := folder.output_tail(launch):
        return f"{message}; the last output of its tasks: {tail}"
    return "; ".join(filter(None, [message, missing_log_hint(folder, launch)]))


def missing_log_hint(folder: JobFolder, launch: str) -> str:
    """The likely cause, if a launch has left SLURM's queue without any log; else empty."""
    names = storage.list_names(folder.at("submissions", launch))
    has_log = any(name.endswith(".out") for name in names)
    if has_log or not submission_of(folder, launch) or folder.attempt_files.has_begun(launch):
        return ""
    if "chunk0.sbatch" in names and "receipt0.json" not in names:
        return "its last submission was refused or interrupted"
    return (
        "SLURM has not even created a log, so unless the job was cancelled in the queue, its node cannot "
        "write to the run folder: --run-dir must be shared and writable there, not /tmp or a read-only home"
    )


def _reasons(quarantined: Mapping[int, str]) -> str:
    """The first three failure reasons, each with the shards that share it."""
    sharing: dict[str, list[int]] = {}
    for shard, reason in sorted(quarantined.items()):
        sharing.setdefault(reason, []).append(shard)
    lines = []
    for reason, shards in list(sharing.items())[:3]:
        more = f" and {len(shards) - 5} more" if len(shards) > 5 else ""
        lines.append(f"shard{'s' * (len(shards) > 1)} {', '.join(map(str, shards[:5]))}{more}: {reason}")
    return ("\n" if any("\n" in reason for reason in sharing) else "; ").join(lines)


def read_progress(folder: JobFolder, leased: set[int]) -> Mapping[str, Any]:
    """The last progress that a running attempt has reported; empty if there is none."""
    if stall := read_stall(folder, leased):
        return {"text": stall, "is_stalled": True}
    url = folder.at("now.json")
    now = storage.read_json(url) if storage.exists(url) else {"shard": -1}
    return now if now["shard"] in leased else {}


def _submission_message(folder: JobFolder, launch: str) -> str:
    """State of the newest submission of a job that has no running task."""
    is_shared = folder.intent(launch).get("allocation") == launch
    if not is_shared and (tail := folder.output_tail(launch)):
        return f"no task works on it now; the last output of its tasks: {tail}"
    names = storage.list_names(folder.at("submissions", launch))
    receipts = [name for name in names if name.startswith("receipt")]
    ids = [storage.read_json(folder.at("submissions", launch, name))["job_id"] for name in receipts]
    if is_shared and ids:
        return f"waits for its turn in SLURM job {ids[0]}"
    return f"submitted to SLURM as {', '.join(ids)}; no task has begun" if ids else ""
