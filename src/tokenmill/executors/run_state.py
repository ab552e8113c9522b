"""Determine the state of a job from its folder and from the scheduler's queue.

``tokenmill status`` and the Python API call ``job_status``. A job with a manifest is complete. For any other
job, the state follows from its commit records and leases, and from the activity of its newest launch (the set
of tasks that was submitted last).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from tokenmill import storage
from tokenmill.executors.activity import Activity, activity_of, resume_hint
from tokenmill.executors.documents.stalls import read_stall
from tokenmill.executors.launch import is_queued
from tokenmill.executors.waiting.dependency import RunDependency, read_open_dependency
from tokenmill.executors.waiting.episodes import WaitEpisode
from tokenmill.executors.waiting.submissions import QueueAnswer, list_launcher_jobs, submission_of
from tokenmill.run_folder.evidence.last_failure import describe_last_failure, is_overcome
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.reporting.telemetry import Number
from tokenmill.run_folder.subscriptions import FOLLOWING_ROLE

BEING_CANCELLED = "it is being cancelled: its tasks have not stopped yet"
State = Literal["waiting", "planned", "running", "complete", "failed", "cancelled", "stopped"]
_MAX_SHOWN_REASONS = 3
_MAX_SHOWN_SHARDS = 5


@dataclass(frozen=True, kw_only=True)
class JobStatus:
    """State of one job of a run."""

    name: str
    state: State
    """The job's state.

    "waiting" means that it waits for its parents, and "planned" that its shards are known. A "failed" job has
    quarantined shards. A "stopped" job was launched, but nothing that would continue it is running or queued.
    """
    num_shards: int | None
    """Number of shards in the plan, or None if the job is not planned yet."""
    done: int
    """Number of shards with a commit record."""
    failed: int
    """Number of quarantined shards, which have used up their retries."""
    running: int
    """Number of unfinished shards that are leased in the newest launch."""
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
    """State of the job's newest launch on SLURM, as ``Activity.kind``. Empty if there is none."""
    shard_share: float | None = None
    """Completed fraction of the shard that ``left_seconds`` refers to, or None if unknown."""
    is_stalled: bool = False
    """Whether a shard has stalled on a document, which ``message`` then names."""
    is_cancelled: bool = False
    """Whether a user has cancelled the job. Its state stays ``running`` until its tasks have stopped."""


def job_status(folder: JobFolder, *, driven: bool = True, queue: QueueAnswer | None = None) -> JobStatus:
    """Return the current state of a job.

    Args:
        folder: the job's folder.
        driven: whether a driver is running. Without a driver, only SLURM tasks can be alive.
        queue: the result of ``queue_of``. If None, SLURM is not queried, and heartbeats decide.
    """
    manifest = folder.manifest()
    if manifest is None:
        status = _incomplete_status(folder, driven, queue)
        if status.state == "waiting" and not status.message and folder.job.kind.role == FOLLOWING_ROLE:
            state, message = _following_state(folder, queue, is_driven=driven)
            status = replace(status, state=state, message=message)
        # The job may have completed and left the queue since the manifest was first read.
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
    """Return the state of a job that has no manifest yet.

    For example, a job has 10 shards, of which 4 are done:

        what else is found                                      state
        shard 7 has used up its retries                         failed, even while other shards run
        the newest launch runs, and has leased shards 4 and 5   running
        that launch has ended, and no driver runs               stopped
        the same, but a controller or a launcher is queued      planned, since that job continues it
        that launch is still queued                             planned

    Until its shards are listed, the job is ``waiting`` instead of ``planned``.
    """
    launch = next(reversed(folder.launch_order()), "")  # the newest launch, or "" if there is none
    has_queue = bool(launch) and is_queued(folder, launch)
    # Tasks that no scheduler has started end with their driver.
    local_activity = Activity("ended" if launch and not driven else "unknown")
    activity = activity_of(folder, launch, queue) if has_queue else local_activity

    num_shards = folder.num_shards()
    done = folder.done()
    quarantined = folder.quarantined()
    may_be_running = bool(launch) and activity.kind in ("running", "unknown")
    leased = set(folder.leased(launch)) - done - set(quarantined) if may_be_running else set()
    state: State = "waiting" if num_shards is None else "planned"
    message = activity.message
    progress: Mapping[str, Any] = {}
    is_cancelled = folder.is_cancelled()
    # The first case that applies decides the state and the message.
    if quarantined:
        state = "failed"
        message = _format_failure_reasons(quarantined)
    elif is_cancelled:
        state, message = _cancelled_state(activity, folder.read_stopped_step())
    elif leased:
        state = "running"
        if not message:
            progress = read_progress(folder, leased)
            message = str(progress.get("text", ""))
    elif activity.kind == "ended" and not driven:
        if queue is not None and queue.has_controller():
            message = _join_messages(describe_next_driver(queue), _read_refusal(folder))
        else:
            state = "stopped"
            message = _stopped_message(folder, launch, message)
    elif dependency := _read_dependency_unless_launched(folder, launch):
        is_continued = driven or (queue is not None and queue.has_controller())
        state, message = _unsubmitted_state(folder, state, dependency, is_continued=is_continued)
    elif activity.kind == "running" and folder.job.layout == "gang":
        state = "running"
        message = message or "its nodes are allocated, and its ranks are starting"
    elif refusal := _read_refusal_unless_queued(folder, activity):
        message = refusal
    elif launch:
        message = message or _submission_message(folder, launch, activity)
    if not quarantined and not is_cancelled:
        message = _with_last_failure(folder, message)

    return JobStatus(
        name=str(folder.record["job"]["name"]),
        state=state,
        num_shards=num_shards,
        done=len(done),
        failed=len(quarantined),
        running=len(leased),
        folder=folder.url,
        message=message,
        left_seconds=progress.get("left_seconds"),
        shard_share=progress.get("share"),
        is_cancelled=is_cancelled,
        is_stalled=progress.get("is_stalled", False),
        activity=activity.kind if has_queue else "",
    )


def describe_next_driver(queue: QueueAnswer) -> str:
    """Say which job will continue a run that has no driver. Return "" if the queue has no such job."""
    for job in list_launcher_jobs(queue):
        reason = job.reason if job.state == "PENDING" else job.state
        state = "has started again" if job.is_running else f"is queued at SLURM ({reason})"
        return f"the batch job {job.job_id} {state}, and will continue it"
    return "a queued controller will continue it" if queue.has_controller() else ""


def _join_messages(*messages: str) -> str:
    """Join the non-empty messages with semicolons."""
    return "; ".join(filter(None, messages))


def _read_dependency_unless_launched(folder: JobFolder, launch: str) -> RunDependency | None:
    """Return the run's unfulfilled ``--dependency``, or None if the job has been launched already."""
    return None if launch else read_open_dependency(folder.run_url)


def _read_refusal_unless_queued(folder: JobFolder, activity: Activity) -> str:
    """Return why the job's submission was refused, or "" if the job is in the queue now."""
    return "" if activity.kind == "queued" else _read_refusal(folder)


def _unsubmitted_state(
    folder: JobFolder, state: State, dependency: RunDependency, *, is_continued: bool
) -> tuple[State, str]:
    """Return the state and message of a job whose run waits for its ``--dependency``.

    ``is_continued`` says whether a driver is running or a controller is queued.
    """
    refusal = _read_refusal(folder)
    if refusal:
        return (state if is_continued else "stopped"), refusal
    if state == "waiting":  # it waits for a parent job, whose status shows the dependency
        return state, ""
    return state, f"it will be submitted once the dependency {dependency} is met"


def _following_state(folder: JobFolder, queue: QueueAnswer | None, *, is_driven: bool) -> tuple[State, str]:
    """Return the state and message of the job through which a run follows a training."""
    if is_driven or (queue is not None and queue.has_controller()):
        return "waiting", "it waits for the training's next checkpoint, or for its end"
    return "stopped", f"new checkpoints are held, but nothing scores them; {resume_hint(folder)}"


def _with_last_failure(folder: JobFolder, message: str) -> str:
    """Append the last failure of a gang to a status message, until a later attempt has got further."""
    is_gang = folder.record["job"].get("layout") == "gang"
    failure = describe_last_failure(folder.url) if is_gang else ""
    if failure in message or is_overcome(folder.url, folder.read_first_ranks()):
        return message
    return _join_messages(message, failure)


def _read_refusal(folder: JobFolder) -> str:
    """Return the recorded reason why the job's submission was refused, or "" if there is none."""
    if not storage.is_local(folder.url):  # a request to an object store at every poll would cost money
        return ""
    return WaitEpisode(folder.run_url, str(folder.record["job"]["name"])).read_refusal()


def _cancelled_state(activity: Activity, stopped_step: int) -> tuple[State, str]:
    """Return the state and message of a cancelled job, which is "running" until its tasks stop."""
    if stopped_step:
        state: State = "running" if activity.kind == "running" else "cancelled"
        return state, f"stopped after step {stopped_step:,}, as requested by --stop-at-step"
    if activity.kind == "running":
        return "running", BEING_CANCELLED
    if activity.kind == "queued":
        return "cancelled", f"it will end as soon as it starts; still {activity.message}"
    return "cancelled", ""


def _stopped_message(folder: JobFolder, launch: str, activity_message: str) -> str:
    """Return the message of a stopped job: how to resume it, and the best known reason why it stopped."""
    message = f"no task is running or queued; {resume_hint(folder)}"
    # A refused submission is recorded for the job, or for the run as a whole.
    reason = _read_refusal(folder) or WaitEpisode(folder.run_url).read_refusal() or activity_message
    if reason:
        return f"{message}; {reason}"
    if tail := folder.output_tail(launch):
        return f"{message}; the last output of its tasks: {tail}"
    return _join_messages(message, missing_log_hint(folder, launch))


def missing_log_hint(folder: JobFolder, launch: str) -> str:
    """Return the likely reason why a launch left SLURM's queue without writing a log.

    Returns "" if the launch has a log or an attempt, or was not submitted to SLURM.
    """
    names = storage.list_names(folder.at("submissions", launch))
    has_log = any(name.endswith(".out") for name in names)
    if has_log or not submission_of(folder, launch) or folder.attempt_files.has_begun(launch):
        return ""
    if "chunk0.sbatch" in names and "receipt0.json" not in names:  # a script, but no job id from sbatch
        return "its last submission was refused or interrupted"
    if parent := _find_unfinished_parent(folder, launch):
        return f"it never started, since it was queued behind job {parent}, which did not finish"
    return (
        "SLURM created no log: either the job was cancelled in the queue, or its node cannot write to the "
        "run folder. --run-dir must be shared and writable there, not /tmp or a read-only home"
    )


def _find_unfinished_parent(folder: JobFolder, launch: str) -> str:
    """Return the name of an unfinished parent job that the launch was queued behind, if any."""
    awaited = set(folder.intent(launch).get("after", ()))
    if not awaited or not is_run(folder.run_url):
        return ""
    for name, parent in folders_of(folder.run_url).items():
        if name == folder.job.name:  # the jobs after it may share its allocation, but are not its parents
            break
        if awaited.intersection(parent.launch_order()) and parent.manifest() is None:
            return name
    return ""


def _format_failure_reasons(quarantined: Mapping[int, str]) -> str:
    """Format the first few failure reasons, each with the shards that failed for that reason."""
    shards_by_reason: dict[str, list[int]] = {}
    for shard, reason in sorted(quarantined.items()):
        shards_by_reason.setdefault(reason, []).append(shard)
    lines = []
    for reason, shards in list(shards_by_reason.items())[:_MAX_SHOWN_REASONS]:
        shown = ", ".join(map(str, shards[:_MAX_SHOWN_SHARDS]))
        more = f" and {len(shards) - _MAX_SHOWN_SHARDS} more" if len(shards) > _MAX_SHOWN_SHARDS else ""
        noun = "shards" if len(shards) > 1 else "shard"
        lines.append(f"{noun} {shown}{more}: {reason}")
    return "\n".join(lines)


def read_progress(folder: JobFolder, leased: set[int]) -> Mapping[str, Any]:
    """Return the last progress report for one of the ``leased`` shards, or an empty mapping if none.

    A shard that has stalled on a document is reported in preference.
    """
    if stall := read_stall(folder, leased):
        return {"text": stall, "is_stalled": True}
    url = folder.at("now.json")
    progress = storage.read_json(url) if storage.exists(url) else {"shard": -1}
    return progress if progress["shard"] in leased else {}


def _submission_message(folder: JobFolder, launch: str, activity: Activity) -> str:
    """Describe the newest submission of a job that has no running task, or return "" if nothing is known."""
    is_placeholder = folder.intent(launch).get("allocation") == launch  # it waits in a shared allocation
    tail = "" if is_placeholder else folder.output_tail(launch)
    if tail:
        is_starting = activity.kind == "running" and not folder.heartbeat_files.list_senders(launch)
        state = "it is starting" if is_starting else "no task is working on it now"
        return f"{state}; the last output of its tasks: {tail}"

    # A receipt records the job id that a call of sbatch returned.
    names = storage.list_names(folder.at("submissions", launch))
    receipts = [name for name in names if name.startswith("receipt")]
    job_ids = [storage.read_json(folder.at("submissions", launch, name))["job_id"] for name in receipts]
    if not job_ids:
        return ""
    if activity.kind == "ended":
        return f"SLURM job {', '.join(job_ids)} has left the queue"
    if is_placeholder:
        return f"waiting for its turn in SLURM job {job_ids[0]}"
    return f"submitted to SLURM as {', '.join(job_ids)}; no task has started"
