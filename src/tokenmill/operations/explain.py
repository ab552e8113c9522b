"""Explain why a job or a shard is in its current state.

`tokenmill explain` and the job view of the web UI call this module. It combines the records in the run folder
with the scheduler's queue, and returns plain sentences. A *launch* is one start of a job's tasks, identified
by a token. A shard is *quarantined* after too many failed attempts.

>>> print(reason_in_words("QOSMaxJobsPerUserLimit"))
QOSMaxJobsPerUserLimit: you have reached the limit of running jobs of the quality of service (qos)
"""

import shlex
import socket
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from tokenmill import storage
from tokenmill.backends.queues import queue_of
from tokenmill.executors.activity import running_seconds
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import Executor, launches_of
from tokenmill.executors.run_state import JobStatus, describe_next_driver, job_status, read_progress
from tokenmill.executors.waiting.submissions import QueueAnswer, list_launcher_jobs
from tokenmill.operations.lost_documents import find_loss
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.leases import is_running
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import driver_of, find_shard, folders_of, read_run
from tokenmill.run_folder.reporting.units import duration, moment

_MAX_LISTED = 5
"""Maximum number of shards or jobs that an explanation lists in each group."""
REASONS: Mapping[str, str] = {
    "None": "SLURM has not considered it yet",
    "Resources": "it is next in line, and is waiting for free cores, memory or GPUs",
    "Priority": "jobs of a higher priority are ahead of it in the queue",
    "Dependency": "jobs that it depends on have not ended",
    "DependencyNeverSatisfied": "a job that it depends on has failed, so it will never start",
    "JobArrayTaskLimit": "its array has reached its limit of simultaneously running tasks",
    "BeginTime": "its earliest start time has not been reached",
    "JobHeldUser": "you have put it on hold; `scontrol release` releases it",
    "JobHeldAdmin": "an administrator has put it on hold",
    "ReqNodeNotAvail": "nodes that it needs are down, drained or reserved, perhaps for maintenance",
    "NodeDown": "a node that it needs is down",
    "PartitionDown": "its partition is down",
    "PartitionInactive": "its partition is inactive, and starts no jobs",
    "PartitionTimeLimit": "it asks for more time than its partition allows; lower the job's time_seconds",
    "PartitionNodeLimit": "it asks for more nodes than its partition allows",
    "QOSMaxJobsPerUserLimit": "you have reached the limit of running jobs of the quality of service (qos)",
    "QOSMaxCpuPerUserLimit": "your jobs have reached the core limit of the quality of service (qos)",
    "QOSMaxGRESPerUser": "your jobs have reached the GPU limit of the quality of service (qos)",
    "AssocMaxJobsLimit": "your account has reached its limit of running jobs",
    "AssocGrpCpuLimit": "your account has reached its core limit",
    "AssocGrpCPUMinutesLimit": "your account has used up its core-hours",
    "Reservation": "it is waiting for its reservation",
    "Licenses": "it is waiting for a licence",
    "BadConstraints": "no node can ever satisfy its request; fix the site or the job's resources",
}
"""The meaning of each reason code of ``squeue`` for a pending job (squeue(1), JOB REASON CODES)."""
_MEANINGS_BY_PREFIX = {
    "QOS": "a limit of its quality of service (qos) is reached",
    "Assoc": "a limit of your account is reached",
}
"""Fallback meanings of the reason codes that are not in ``REASONS``, by prefix."""


def reason_in_words(reason: str) -> str:
    """Return a SLURM reason code followed by its meaning."""
    code = reason.strip("()").partition(",")[0].partition(" ")[0]
    fallback = next((text for prefix, text in _MEANINGS_BY_PREFIX.items() if code.startswith(prefix)), "")
    return f"{reason}: {REASONS.get(code) or fallback or 'see JOB REASON CODES in `man squeue`'}"


@dataclass(frozen=True, kw_only=True)
class Explanation:
    """The state of a job, a shard or a run, with the reasons for that state."""

    target: str
    """The job or shard that is explained, as ``JOB`` or ``JOB/SHARD``. Empty for a whole run."""
    state: str
    """The state as one word, such as ``running``, ``waiting`` or ``failed``."""
    sentences: tuple[str, ...]
    """The sentences that explain the state, the most important first."""


def explain(run_url: str, target: str, executor: Executor) -> Explanation:
    """Explain the state of a target of the form ``JOB`` or ``JOB/SHARD``.

    ``executor`` must be the executor that started the run's tasks.

    Raises:
        InputError: the folder is not a run.
        ConfigError: no such job or shard.
    """
    job, shard = find_shard(run_url, target)
    facts = _Facts(run_url, job, executor)
    state, sentences = _job(facts) if shard is None else _shard(facts, shard)
    return Explanation(target=target, state=state, sentences=tuple(sentences))


def explain_run(run_url: str, executor: Executor) -> Explanation:
    """Explain a run by explaining the incomplete jobs whose parents are all complete.

    The run's other incomplete jobs wait for these jobs. The returned state is the state of the first one.
    """
    rows = read_run(run_url)["jobs"]
    explanations = [
        explain(run_url, name, executor) for name in _find_blocking(run_url, {row["name"] for row in rows})
    ]
    sentences = tuple(sentence for explanation in explanations for sentence in explanation.sentences)
    state = explanations[0].state if explanations else "complete"
    return Explanation(target="", state=state, sentences=sentences or ("every job is complete",))


def _find_blocking(run_url: str, names: set[str]) -> list[str]:
    """Return the incomplete jobs in ``names``, or upstream of them, whose parents are all complete."""
    incomplete = {name for name, folder in folders_of(run_url).items() if not _is_complete(folder)}
    blocking = []
    # Go from children to parents, so that `names` grows by the ancestors before the loop reaches them.
    for row in reversed(read_run(run_url)["jobs"]):
        if row["name"] in names and row["name"] in incomplete:
            names = names.union(row["parents"])
            if incomplete.isdisjoint(row["parents"]):
                blocking.append(row["name"])
    return blocking[::-1]


def _is_complete(folder: JobFolder) -> bool:
    """Return whether all shards of a job are done, and the job has not lost documents."""
    return folder.manifest() is not None and find_loss(job_status(folder)) is None


class _Facts:
    """The records and the scheduler state of one job, from which its explanation is built."""

    def __init__(self, run_url: str, job: str, executor: Executor) -> None:
        self.job = job
        self.executor = executor
        self.run_url = run_url
        self.folders = folders_of(run_url)
        self.folder = self.folders[job]
        self.launches = launches_of(self.folder)
        self.done = self.folder.done()
        self.quarantined = self.folder.quarantined()
        self.num_shards = self.folder.num_shards()
        self.is_driven = driver_of(run_url) is not None
        self.resume = f"`tokenmill resume {shlex.quote(run_url)}`"

    @cached_property
    def parents(self) -> list[JobFolder]:
        """Folders of the parents that are not complete, in the order of the recipe."""
        [row] = [row for row in read_run(self.run_url)["jobs"] if row["name"] == self.job]
        folders = [self.folders[name] for name in row["parents"]]
        return [folder for folder in folders if not _is_complete(folder)]

    @cached_property
    def live(self) -> set[str] | None:
        """Tokens of the launches that may still have running tasks.

        None if the scheduler does not answer.
        """
        if self.executor.queues:
            return self.executor.live(self.launches)
        # Without a scheduler, task processes end with their driver, and a job has one launch at a time.
        return {launch.token for launch in self.launches[-1:]} if self.is_driven else set()

    @cached_property
    def queue(self) -> QueueAnswer:
        """The run's jobs in SLURM's queue."""
        return queue_of(self.run_url)

    @cached_property
    def status(self) -> JobStatus:
        """The job as ``tokenmill status`` shows it."""
        return job_status(self.folder, driven=self.is_driven, queue=self.queue)

    @cached_property
    def attempts(self) -> list[AttemptRecord]:
        """One record for each attempt, ordered by shard and start time.

        A gang has a record for each rank. The record of a failed rank is used if there is one, else that of
        rank 0.
        """
        by_attempt: dict[str, AttemptRecord] = {}
        for record in self.folder.read_attempts():
            chosen = by_attempt.setdefault(record.attempt, record)
            if record.outcome == "error" and chosen.outcome != "error":
                by_attempt[record.attempt] = record
        return list(by_attempt.values())

    def of(self, shard: int) -> list[AttemptRecord]:
        """Return the attempts at a shard, oldest first."""
        return [record for record in self.attempts if record.shard == shard]

    def outcome(self, record: AttemptRecord) -> str:
        """Return the outcome of an attempt, checked against the scheduler and the local processes.

        An attempt that is recorded as running may turn out to be ``lost`` or ``unknown``.
        """
        if record.outcome != "running":
            return record.outcome
        if self.live is None:
            return "unknown"
        is_process_gone = record.host == socket.gethostname() and is_running(record.pid) is False
        is_launch_live = record.launch in self.live
        if self.status.activity == "silent":
            return "unknown" if is_launch_live and not is_process_gone else "lost"
        # A launch outlives its segments, so it can be live although this attempt's segment has ended.
        has_segment_ended = self.status.activity in ("queued", "ending")
        if is_process_gone or has_segment_ended or not is_launch_live:
            return "lost"
        return "running"

    def log(self, record: AttemptRecord) -> str:
        """Return the URL of an attempt's log."""
        return self.folder.attempt_files.find_log(record.stored)

    def message(self, shard: int) -> str:
        """Return the latest progress message of a running shard, as a suffix for a sentence."""
        latest = read_progress(self.folder, {shard})
        return f"; it says: {latest['text']}" if latest else ""


# Attempts


def _attempt(facts: _Facts, record: AttemptRecord, winner: str) -> str:
    """Describe an attempt in one sentence.

    ``winner`` is the name of the attempt that committed the shard, or empty if the shard is not done.
    """
    name = f"attempt {record.attempt}"
    host = record.host
    began = moment(record.started)
    outcome = facts.outcome(record)
    log = f"; log: {facts.log(record)}"
    if outcome == "running":
        passed = duration(running_seconds(facts.folder, record.stored))
        return f"{name} has been running since {began} ({passed}) on {host}{facts.message(record.shard)}{log}"
    if record.outcome == "running" and record.attempt == winner:
        return f"{name} committed the shard and died before it could record that{log}"
    if outcome == "lost" and record.kind == "document":
        outcome = "error"  # its process has ended too, but the cause is known
    if outcome == "lost":
        cause = f"its launch {record.launch} has ended, or its process is gone"
        return f"{name} was lost: it started at {began} on {host}, but {cause}{log}"
    if outcome == "unknown":
        return (
            f"{name} started at {began} on {host}; only the scheduler knows whether it is still running{log}"
        )
    took = duration(record.seconds or 0.0)
    error = " ".join(record.failure.message.split())
    return f"{name} {_OUTCOMES[outcome].format(host=host, took=took, winner=winner, error=error)}{log}"


_OUTCOMES = {
    "error": "failed after {took} on {host}: {error}",
    "forgiven": "failed after {took} on {host}, but no longer counts since a resume: {error}",
    "stopped": "stopped on request after {took} on {host}, with its progress saved",
    "late": "was too late: attempt {winner} committed the shard first",
    "done": "was done after {took} on {host}, but its commit record was withdrawn",
}
"""The rest of the sentence about an attempt that has ended, by its outcome."""


# A shard


def _shard(facts: _Facts, shard: int) -> tuple[str, list[str]]:
    """Return the state of a shard and the sentences that explain it.

    The first sentence gives the state. Sentences about the shard's attempts follow, oldest first.
    """
    attempts = facts.of(shard)
    target = f"{facts.job}/{shard}"
    if shard in facts.done:
        commit = facts.folder.committed(shard)
        winner = str(commit["attempt"])
        # The winner gets its own sentence too if it died before it recorded its end.
        other_attempts = [
            record for record in attempts if record.attempt != winner or record.outcome == "running"
        ]
        first_sentence = _done(facts, commit, target)
        return "done", [first_sentence, *(_attempt(facts, record, winner) for record in other_attempts)]
    history = [_attempt(facts, record, "") for record in attempts]
    outcomes = [facts.outcome(record) for record in attempts]
    failures = outcomes.count("error")
    if shard in facts.quarantined:
        reason = facts.quarantined[shard]
        verdict = f"{target} is quarantined after {_plural(failures, 'failed attempt')}: {reason}"
        return "failed", [verdict, f"{facts.resume} retries it", *history]
    if "running" in outcomes:
        return "running", [f"{target} is running", *history]
    if attempts:
        verdict = f"{target} is not done, and no task is working on it"
    else:
        verdict = f"{target} has not been picked up by a task yet"
    if failures:
        max_attempts = facts.folder.job.resources.max_attempts
        verdict += (
            f"; it failed {_plural(failures, 'time')} and will be quarantined after {max_attempts} failures"
        )
    return "waiting", [verdict, *history, *_wait_reasons(facts)]


def _done(facts: _Facts, commit: Mapping[str, Any], target: str) -> str:
    """Describe a committed shard, and compare its duration with the median of the job's done shards."""
    times = [float(other["seconds"]) for other in facts.folder.commits()]
    median = statistics.median(times)
    seconds = float(commit["seconds"])
    comparison = f", {seconds / median:.1f} times the median of" if median else "; the median is"
    return (
        f"{target} is done, by attempt {commit['attempt']} on {commit['host']} at {moment(commit['ended'])}; "
        f"it took {duration(seconds)}{comparison} {duration(median)} "
        f"over {_plural(len(times), 'done shard')}"
    )


# A job


def _job(facts: _Facts) -> tuple[str, list[str]]:
    """Return the state of a job and the sentences that explain it."""
    if manifest := facts.folder.manifest():
        if loss := find_loss(facts.status):
            return "failed", [f"{facts.job} has failed, although all its shards are done: {loss}"]
        return "complete", [_complete(facts, manifest)]
    running = [record for record in facts.attempts if facts.outcome(record) == "running"]
    lost = [
        record
        for record in facts.attempts
        if facts.outcome(record) == "lost" and record.shard not in facts.done
    ]
    if facts.num_shards is None:
        sentences = [f"{facts.job} is not planned yet: its shards depend on what its parents write"]
    else:
        sentences = [f"{facts.job} is not complete: {_count(facts.folder)}"]
    for shard, reason in _first(facts.quarantined.items()):
        records = facts.of(shard)
        log = f"; log: {facts.log(records[-1])}" if records else ""
        sentences.append(f"shard {shard} is quarantined: {reason}{log}")
    if facts.quarantined:
        sentences.append(f"{facts.resume} retries {_plural(len(facts.quarantined), 'shard')}")
    for record in [*_first(running), *_first(lost)]:
        sentences.append(f"shard {record.shard}: {_attempt(facts, record, '')}")
    sentences += _queue(facts) if running else _wait_reasons(facts)
    # Add the message that `tokenmill status` shows, unless a sentence contains it already.
    status = facts.status
    is_explained = any(status.message in sentence for sentence in sentences)
    if status.activity in ("running", "silent", "ending") and not status.failed and not is_explained:
        sentences.insert(1, status.message)
    return _incomplete_state(facts, has_running_attempts=bool(running)), sentences


def _incomplete_state(facts: _Facts, *, has_running_attempts: bool) -> str:
    """Return the state of a job that is not complete, as one word."""
    status = facts.status
    if status.state == "stopped" and not facts.parents:
        return "stopped"
    if status.state == "running" and status.activity == "running":
        return "running"
    if facts.folder.is_cancelled():
        return "cancelled"
    if facts.quarantined:
        return "failed"
    return "running" if has_running_attempts else "waiting"


def _complete(facts: _Facts, manifest: Mapping[str, Any]) -> str:
    """Describe a complete job: its end, its shards' durations, and outputs deleted to save space."""
    commits = [(float(commit["seconds"]), int(commit["shard"])) for commit in facts.folder.commits()]
    text = f"{facts.job} completed at {moment(manifest['ended'])}: {_plural(len(commits), 'shard')}"
    if len(commits) > 1:
        slowest, shard = max(commits)
        median = statistics.median(seconds for seconds, _ in commits)
        text += f" with a median of {duration(median)}; the slowest, shard {shard}, took {duration(slowest)}"
    if released := sorted(released_ports(facts.folder.url)):
        text += f"; released to save space: {', '.join(released)}"
    return text


def _count(folder: JobFolder) -> str:
    """Describe how many shards of a job are done."""
    num_shards = folder.num_shards()
    if num_shards is None:
        return "it is not planned yet"
    return f"{len(folder.done())} of {num_shards} shards are done"


# Waiting


def _wait_reasons(facts: _Facts) -> list[str]:
    """Return sentences that explain why no task works on the job's remaining shards."""
    url = facts.folder.at("cancelled.json")
    if storage.exists(url):
        when = moment(storage.read_json(url)["cancelled"])
        return [f"the job was cancelled at {when}; continue with {facts.resume}"]
    sentences = [_parent(facts, folder) for folder in facts.parents] + _queue(facts)
    if facts.parents:
        parents = {folder.job.name for folder in facts.parents}
        # The parents may be waiting themselves. Also explain the jobs further upstream that hold them up.
        blocking = _find_blocking(facts.run_url, parents)
        for name in _first(ancestor for ancestor in blocking if ancestor not in parents):
            reasons = "; ".join(explain(facts.run_url, name, facts.executor).sentences)
            sentences.append(f"it is blocked upstream by {name}: {reasons}")
    if sentences or facts.quarantined:
        return sentences
    if facts.live is None:
        return ["SLURM is not responding, so the state of the queue is unknown"]
    if facts.live:
        return [f"launch {', '.join(sorted(facts.live))} is working through the job's shards"]
    if facts.is_driven:
        return ["the driver has not launched it yet: it is waiting for a free slot, or for its next poll"]
    return _explain_missing_driver(facts)


def _explain_missing_driver(facts: _Facts) -> list[str]:
    """Say which queued job will continue a run that has no driver, or else how to resume the run."""
    if launchers := list_launcher_jobs(facts.queue):
        reasons = [reason_in_words(job.reason) for job in launchers if job.state == "PENDING"]
        return [describe_next_driver(facts.queue), *reasons]
    is_continued_by_controller = facts.status.activity == "ended" and facts.status.state != "stopped"
    advice_to_resume = f"nothing is working on the run; continue with {facts.resume}"
    return [facts.status.message if is_continued_by_controller else advice_to_resume]


def _parent(facts: _Facts, parent: JobFolder) -> str:
    """Describe the progress of an incomplete parent job that the explained job waits for."""
    name = str(parent.record["job"]["name"])
    num_quarantined = len(parent.quarantined())
    failed = f", {num_quarantined} quarantined, so it will not complete by itself" if num_quarantined else ""
    if parent.manifest() is not None:
        failed = ", but it has failed"
    hint = f"`tokenmill explain {shlex.quote(facts.run_url)} {name}` says why"
    return f"it is waiting for {name}: {_count(parent)}{failed}; {hint}"


def _queue(facts: _Facts) -> list[str]:
    """Describe the job's pending SLURM tasks, with one sentence for each launch and reason."""
    pending = ExecutorAdapter(facts.executor).pending(facts.launches)
    return [
        f"{_plural(count, 'task')} of launch {token} queued at SLURM: {reason_in_words(reason)}"
        for (token, reason), count in sorted(pending.items())
    ]


def _plural(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def _first(values: Any) -> Sequence[Any]:
    """Return the first ``_MAX_LISTED`` values."""
    return list(values)[:_MAX_LISTED]
