"""Analyse a launch that has ended, and choose the resources and nodes for the next launch.

The driver calls this module when a launch (a set of tasks for one job) has left the queue. An attempt whose
task died without recording an outcome is "lost", and gets a failure class such as "oom" or "timeout". The
classes decide which shards are quarantined, which nodes are excluded, and whether the next launch gets more
memory or time. A launch is "idle" if it ended before any task started an attempt.
"""

import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.executors.control.code_updates import resume_command
from tokenmill.executors.launch import START_NOTE, Launch, is_queued
from tokenmill.executors.nodes.blame import exclude_faulty, judge_attempt, read_verdicts, report_stop
from tokenmill.executors.nodes.exclusions import (
    clear_node,
    excluded_nodes,
    read_exclusions,
)
from tokenmill.executors.nodes.suspects import StepEnd
from tokenmill.executors.run_state import job_status, missing_log_hint
from tokenmill.executors.waiting.losses import report_loss
from tokenmill.run_folder.evidence.failures import (
    bad_hosts,
    death_class,
    final_failure,
    grow_resources,
    uses_pools,
)
from tokenmill.run_folder.evidence.records import (
    AttemptRecord,
    as_lost,
    read_records,
)
from tokenmill.run_folder.jobs.job import Job, Resources
from tokenmill.run_folder.ledger import JobFolder

MAX_IDLE_LAUNCHES = 3
"""Number of consecutive launches without any attempt after which a job is given up."""
_JUDGED = "judged.json"
"""File in a launch's folder that counts its lost attempts by class, written once they are classified."""
_SITE_FIX = "this is the site's limit: choose another partition or other flags, or make shards smaller"
_NO_START = "a job ended there before it began to work"


def is_classified(folder: JobFolder, launch: str) -> bool:
    """Whether the lost attempts of a launch have been classified."""
    return storage.exists(folder.at("submissions", launch, _JUDGED))


def losses(folder: JobFolder, launch: str) -> int:
    """Return the number of attempts that a launch lost, or 0 if it has not been classified yet."""
    url = folder.at("submissions", launch, _JUDGED)
    return sum(storage.read_json(url).values()) if storage.exists(url) else 0


def classify_losses(
    folder: JobFolder, launch: str, ends: Mapping[str, str], bounded: Resources | None = None
) -> dict[str, int]:
    """Record an outcome and a failure class for every unfinished attempt of an ended launch.

    Shards with no retries left are quarantined. The function is safe to interrupt: the next call completes
    the work.

    Args:
        folder: the job's folder.
        launch: token of the launch.
        ends: result of ``Executor.ends``.
        bounded: the job's resources within the limits of its cluster.

    Returns:
        The number of attempts that this launch lost, by failure class.
    """
    records = read_records(folder.recent_attempts(launch), folder.launch_number)

    # 1. Classify the attempts that are still recorded as running.
    counts = _mark_lost_attempts(folder, launch, records, ends)
    # A gang's supervisor or a pool of workers may have classified attempts already, so "lost" counts too.
    failed_shards = {record.shard for record in records if record.outcome in ("running", "error", "lost")}

    # 2. Exclude faulty nodes first, so that their failures are not blamed on the job.
    if failed_shards - folder.done():
        _blame_nodes(folder, launch, records)
    if folder.job.layout == "gang" and is_queued(folder, launch):
        for attempt in {record.attempt for record in records if record.outcome == "stopped"}:
            report_stop(folder, attempt)  # keyed by the attempt, so it does not repeat an earlier alert

    # 3. Quarantine the shards that another attempt would not help.
    failed_shards -= folder.done() | set(folder.quarantined())
    _quarantine_hopeless(folder, failed_shards, bounded)

    storage.write_atomic(folder.at("submissions", launch, _JUDGED), storage.dump_json(counts))
    return counts


def _mark_lost_attempts(
    folder: JobFolder, launch: str, records: Sequence[AttemptRecord], ends: Mapping[str, str]
) -> dict[str, int]:
    """Mark the running attempts of an ended launch as lost, and count the losses by failure class.

    The counts include the attempts that a node's pool of workers has marked as lost already.
    """
    files = folder.heartbeat_files
    pool_heartbeats = files.read(launch, [sender for sender in files.list_senders(launch) if sender.is_pool])
    has_pools = folder.job.layout == "array" and (bool(pool_heartbeats) or uses_pools(folder.intent(launch)))
    counts: dict[str, int] = {}
    for record in records:
        if record.outcome == "running":
            scheduler_reason = ends.get(record.scheduler_id, "")
            kind = mark_lost(folder, record, scheduler_reason, pool_heartbeats.get(record.task or 0))
            counts[kind] = counts.get(kind, 0) + 1
        elif record.outcome == "lost" and has_pools:
            counts[record.kind] = counts.get(record.kind, 0) + 1
    return counts


def _quarantine_hopeless(folder: JobFolder, shards: set[int], bounded: Resources | None) -> None:
    """Quarantine the shards whose failures are final, under the job's own limits or the cluster's."""
    for shard, records in _by_shard(folder, shards).items():
        history = read_records((attempt.stored for attempt in records), folder.launch_number)
        failure = final_failure(history, folder.job.resources)
        if bounded and not failure:
            failure = final_failure(history, bounded, _SITE_FIX)
        if failure:
            folder.quarantine(shard, failure)


def _blame_nodes(folder: JobFolder, launch: str, records: Sequence[AttemptRecord]) -> None:
    """Exclude the nodes that the failed attempts of a launch point to, before the job is blamed."""
    on_cluster = is_queued(folder, launch)
    failed = [record for record in records if record.has_failed or record.is_silent]
    if folder.job.layout == "gang":
        judged = {verdict.attempt for verdict in read_verdicts(folder)}
        for attempt in dict.fromkeys(record.attempt for record in failed if record.attempt not in judged):
            judge_attempt(folder, attempt, StepEnd(), on_cluster=on_cluster)
    elif on_cluster:
        nodes = sorted(set(bad_hosts(folder.attempts())) & {record.host for record in failed})
        reason = "several shards failed on this node and none succeeded, while other nodes completed some"
        exclude_faulty(folder, dict.fromkeys(nodes, reason), launch)


def blame_idle_launch(folder: JobFolder, launch: str, failed_hosts: Callable[[], Sequence[str]]) -> None:
    """Exclude the nodes of a launch that ended before any task started an attempt.

    This happens, for example, on a node that cannot reach the run folder. Such a node is always idle, so
    SLURM would allocate it again.
    """
    # The nodes are not blamed if anything has started on them. Nor are they if the launch was queued behind
    # other jobs, since it may never have been started.
    is_supervised = storage.exists(folder.at("submissions", launch, "supervised.json"))
    has_started = is_supervised or storage.exists(folder.at("submissions", launch, START_NOTE))
    if has_started or folder.intent(launch).get("after") or folder.attempt_files.has_begun(launch):
        return
    reason = f"{_NO_START}: {folder.output_tail(launch) or _describe_silence(folder, launch)}"
    exclude_faulty(folder, dict.fromkeys(failed_hosts(), reason), launch)


def acquit_idle_launches(folder: JobFolder) -> list[str]:
    """Lift the exclusion of the nodes of the last idle launches, and return those nodes.

    If a job starts on no node, the job is at fault rather than the nodes.
    """
    tokens = folder.launch_order()[-MAX_IDLE_LAUNCHES:]
    # The evidence is the name of a launch or of an attempt. Both start with the launch's 8-character token.
    exclusions = [
        exclusion for exclusion in read_exclusions(folder.run_url) if exclusion.evidence[:8] in tokens
    ]
    for exclusion in exclusions:
        clear_node(folder.run_url, exclusion.node, "the job fails to start on other nodes too")
    return [exclusion.node for exclusion in exclusions]


def _by_shard(folder: JobFolder, shards: set[int]) -> dict[int, list[AttemptRecord]]:
    """Return the recent attempt records of the given shards, grouped by shard."""
    records: dict[int, list[AttemptRecord]] = {shard: [] for shard in sorted(shards)}
    stored = folder.recent_attempts() if shards else []  # one listing, however many shards there are
    for record in map(AttemptRecord, stored):
        if record.shard in records:
            records[record.shard].append(record)
    return records


def mark_lost(
    folder: JobFolder, record: AttemptRecord, reported: str, heartbeat: Mapping[str, Any] | None = None
) -> str:
    """Record the end of an attempt whose task has died, and return its failure class.

    ``reported`` is the scheduler's reason for the task's end, used as a hint. The task's last ``heartbeat``
    is read unless it is given.
    """
    heartbeat = heartbeat or folder.heartbeat(record.launch, record.task or 0)
    # The heartbeat of a gang is rank 0's, which shows neither the memory nor the time of another rank.
    task_heartbeat = None if folder.job.layout == "gang" else heartbeat
    kind = death_class(record.stored, task_heartbeat, reported, folder.intent(record.launch))
    if heartbeat is not None and heartbeat["shard"] == record.shard:
        seconds = heartbeat["seconds"]
    else:
        seconds = record.killed_after_seconds or 0.0
    folder.write_attempt(as_lost({**record.stored, "seconds": seconds}, kind))
    if folder.job.layout == "array" and is_queued(folder, record.launch):  # a gang reports its restart
        report_loss(folder, record.launch, kind, record.host)
    return kind


def next_resources(folder: JobFolder, shards: Sequence[int], bounded: Resources | None = None) -> Resources:
    """Return the resources for the next launch, increased if these shards ran out of memory or time."""
    records = [record for of_shard in _by_shard(folder, set(shards)).values() for record in of_shard]
    # A gang keeps an increase in memory or time, whichever rank ran out and however long ago.
    verdicts = read_verdicts(folder) if shards else ()
    newest_attempt_by_kind = {verdict.kind: verdict.attempt for verdict in verdicts}
    for kind in ("oom", "timeout"):
        if kind in newest_attempt_by_kind:
            records += [AttemptRecord(stored) for stored in folder.rank_records(newest_attempt_by_kind[kind])]
    failed = [record.stored for record in records if record.has_failed]
    return grow_resources(bounded or folder.job.resources, failed)


def hosts_to_avoid(folder: JobFolder) -> tuple[str, ...]:
    """Return the nodes that the job's run has excluded, oldest first."""
    return tuple(excluded_nodes(folder.run_url))


def failure_of(
    folder: JobFolder, refusal: Exception | None, idle: Sequence[Launch], idle_nodes: Sequence[str] = ()
) -> str:
    """Return the reason why a job cannot continue, or "" if it can.

    ``idle`` holds the job's launches if it was given up, and ``idle_nodes`` the nodes on which the last
    launches ended.
    """
    status = job_status(folder)
    if status.failed and folder.job.layout == "gang":  # a gang has a single shard
        return folder.quarantined().get(0, status.message)
    if status.failed:
        return f"{status.failed} of {status.num_shards} shards failed: {status.message}"
    if refusal:
        return str(refusal)
    if idle:
        where = f" on {', '.join(idle_nodes)}" if idle_nodes else ""
        summary = f"{MAX_IDLE_LAUNCHES} launches in a row ended before a task began to work{where}"
        return f"{summary}; {_idle_reason(folder, idle[-1])}"
    # A job that was cancelled by ``--stop-at-step`` has not failed.
    is_cancelled = folder.is_cancelled() and status.state != "complete" and not folder.read_stopped_step()
    return "cancelled" if is_cancelled else ""


def next_step(
    folders: Mapping[str, JobFolder],
    refusals: Sequence[Exception],
    failed_before: Sequence[str],
    run_url: str,
) -> str:
    """Return the advice on what to do after a failed run.

    ``failed_before`` names the jobs that had already failed when the driver started.
    """
    failures_by_job = {name: folder.final_failures() for name, folder in folders.items()}
    failed_names = [name for name, failures in failures_by_job.items() if failures]
    logs = f"tokenmill logs {shlex.quote(run_url)} --failed"
    if any(_runs_pickled_code(folders[name].job) for name in failed_names):
        return f"{logs}; then start the script or command again (`resume` does not see your edits of it)"
    if any(folders[name].job.kind.role == "script" for name in failed_names):
        return f"{logs}; then repeat your command, which picks up your edits of the script"

    fix = f"{resume_command(run_url)} (if a fix above has a --set, add it to your original command instead)"
    if failed_names or not refusals:  # a refused job has no logs
        fix = f"{logs}; then {fix}"
    not_retried = [name for name in failed_before if name in failed_names]
    if not_retried:
        fix += (
            f". The failed shards of {', '.join(not_retried)} are from an earlier command and were not tried "
            "again; this resume retries them with your current code"
        )
    return fix


def _runs_pickled_code(job: Job) -> bool:
    return job.kind.is_built_in and "pickled" in job.config


def _idle_reason(folder: JobFolder, launch: Launch) -> str:
    return f"see {launch.url}: {folder.output_tail(launch.token) or _describe_silence(folder, launch.token)}"


def _describe_silence(folder: JobFolder, launch: str) -> str:
    """Describe a launch that printed nothing, with the likely cause if one is known."""
    return "; ".join(filter(None, ["nothing was printed", missing_log_hint(folder, launch)]))
