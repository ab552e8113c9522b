"""A run's jobs in SLURM's queue, for any user on any login host.

A job that is listed is there. That it is not listed proves something only if the queue is that of the cluster
to which it was submitted, and shows this user the jobs of its owner.
"""

import contextlib
import os
import pwd
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from tokenmill import storage
from tokenmill.errors import SubmissionError
from tokenmill.executors.backends.slurm.client import OWN_JOBS, read_config, run_client
from tokenmill.executors.ledger import JobFolder
from tokenmill.object_store.run_names import MANIFEST_JSON
from tokenmill.object_store.sharing import user_name

__all__ = [
    "QueueView",
    "QueuedJob",
    "Submission",
    "abandon",
    "controllers_of",
    "is_open",
    "jobs_command",
    "share_query",
    "submission_of",
    "submissions_of",
]

STATUS_SECONDS = 5.0
"""Timeout of a query for which a user waits; heartbeats answer in its place."""
_ABANDONED = "abandoned.json"


@dataclass(frozen=True, kw_only=True)
class Submission:
    """A launch or a controller that was submitted to SLURM."""

    token: str
    owner: str
    """Account that submitted it."""
    cluster: str
    """SLURM's ClusterName; empty if it was not recorded."""
    is_controller: bool = False
    kind: str = ""
    """Of a controller: job or gate."""
    is_standby: bool = False
    """Whether it is a controller that starts only if another one fails."""

    def __str__(self) -> str:
        return f"launch {self.token} of {self.owner}" + (
            f" on cluster {self.cluster}" if self.cluster else ""
        )


class QueuedJob(NamedTuple):
    """A line of ``squeue``."""

    name: str
    job_id: str
    owner: str
    state: str
    partition: str
    reason: str

    @property
    def is_running(self) -> bool:
        """Whether its processes run."""
        return self.state in ("RUNNING", "SIGNALING", "RESIZING")

    @property
    def is_ending(self) -> bool:
        """Whether SLURM is removing its processes; it may requeue the job afterwards."""
        return self.state in ("COMPLETING", "STAGE_OUT")


def _recorded(token: str, intent: Mapping[str, Any], url: str, *, is_controller: bool) -> Submission:
    owner = intent.get("owner") or user_name(storage.local_path(url).stat().st_uid)  # of an earlier release
    return Submission(
        token=token,
        owner=owner,
        cluster=intent.get("cluster", ""),
        is_controller=is_controller,
        kind=intent.get("kind", ""),
        is_standby=intent.get("is_standby", False),
    )


def submission_of(folder: JobFolder, launch: str) -> Submission | None:
    """Owner and cluster of a launch; None if it is not SLURM's."""
    intent = folder.intent(launch)
    if intent.get("executor") != "slurm" or not storage.is_local(folder.url):
        return None
    return _recorded(launch, intent, folder.at("submissions", launch, "intent.json"), is_controller=False)


def submissions_of(folders: Iterable[JobFolder]) -> list[Submission]:
    """All launches of some jobs that were submitted to SLURM."""
    found = (submission_of(folder, launch) for folder in folders for launch in folder.launch_order())
    return [submission for submission in found if submission]


def controllers_of(run_url: str) -> list[Submission]:
    """All controllers that were submitted for a run."""
    folder = storage.join(run_url, "controllers")
    urls = {token: storage.join(folder, token, "intent.json") for token in storage.list_names(folder)}
    return [
        _recorded(token, storage.read_json(url), url, is_controller=True)
        for token, url in urls.items()
        if storage.exists(url)
    ]


def is_open(folder: JobFolder, launch: str) -> bool:
    """Whether a launch is the newest of an incomplete job, and neither a driver nor a user has closed it."""
    closed = (folder.at("submissions", launch, name) for name in ("judged.json", _ABANDONED))
    if any(map(storage.exists, (folder.at(MANIFEST_JSON), *closed))):
        return False
    return folder.launch_order()[-1:] == [launch]


def abandon(folder: JobFolder, launch: str) -> None:
    """Record that no driver is to wait for a launch whose queue it cannot see."""
    storage.write_atomic(folder.at("submissions", launch, _ABANDONED), storage.dump_json({"launch": launch}))


def _is_account(name: str) -> bool:
    try:
        return name.isdigit() or bool(pwd.getpwnam(name))
    except KeyError:  # squeue would refuse the name
        return False


def jobs_command(submissions: Iterable[Submission | None]) -> list[str]:
    """Start of an ``squeue`` command that lists the jobs of this user and of the submissions' owners."""
    me = user_name(os.getuid())
    others = sorted(filter(_is_account, {each.owner for each in submissions if each} - {me}))
    users = f"--user={','.join([me, *others])}" if others else "--me"
    return [users if word == "--me" else word for word in OWN_JOBS]


class QueueView:
    """One answer of ``squeue``, which is called when it is first needed.

    Args:
        submissions: returns those to ask for.
        timeout_seconds: of each query.
        config: returns the cluster's configuration; by default ``scontrol`` is asked, if a job is missing.
    """

    def __init__(
        self,
        submissions: Callable[[], Iterable[Submission | None]],
        timeout_seconds: float | None = STATUS_SECONDS,
        config: Callable[[], Mapping[str, str]] | None = None,
    ) -> None:
        self._read_submissions = submissions
        self._timeout_seconds = timeout_seconds
        self._read_config = config or (lambda: read_config(timeout_seconds))
        self._shared: QueueView | None = None

    @cached_property
    def submissions(self) -> dict[str, Submission]:
        """Token -> submission, of those that were recorded before the query."""
        return {each.token: each for each in self._read_submissions() if each}

    @cached_property
    def listed(self) -> dict[str, list[QueuedJob]] | None:
        """Token -> its jobs in the queue; None if SLURM does not answer."""
        if self._shared:
            return self._shared.listed
        command = [*jobs_command(self.submissions.values()), "--format=%j|%i|%u|%T|%P|%r"]
        try:
            answer = run_client(command, timeout_seconds=self._timeout_seconds)
        except SubmissionError:
            return None
        jobs = defaultdict(list)
        for line in answer.splitlines():
            fields = line.strip().split("|", 5)
            if len(fields) == len(QueuedJob._fields) and fields[0].startswith("tokenmill-"):
                jobs[fields[0].split("-")[-2]].append(QueuedJob(*fields))
        return dict(jobs)

    @cached_property
    def _config(self) -> Mapping[str, str] | None:
        if self._shared:
            return self._shared._config
        try:
            return self._read_config()
        except SubmissionError:
            return None

    def is_visible(self, submission: Submission) -> bool:
        """Whether this queue would list a submission; one without a recorded cluster is taken to be here."""
        is_own = submission.owner == user_name(os.getuid())
        if is_own and not submission.cluster:
            return True
        if self._config is None or submission.cluster not in ("", self._config.get("ClusterName")):
            return False
        is_private = "jobs" in self._config.get("PrivateData", "").lower()
        return is_own or (_is_account(submission.owner) and not is_private)

    def jobs(self, token: str) -> list[QueuedJob] | None:
        """Jobs of a submission; empty if it has certainly left the queue, None if that is not known."""
        submission = self.submissions.get(token)
        if submission is None or self.listed is None:
            return None
        if token in self.listed:
            return self.listed[token]
        return [] if submission.cluster and self.is_visible(submission) else None

    def has_controller(self) -> bool:
        """Whether a controller of the run is queued, which will continue it."""
        tokens = [token for token, each in self.submissions.items() if each.is_controller]
        return any(not job.is_ending for token in tokens for job in (self.listed or {}).get(token, ()))


def share_query(views: Sequence[QueueView], unreadable: tuple[type[Exception], ...]) -> None:
    """Let the unused views of several runs share one ``squeue``.

    A view whose submissions raise one of the errors ``unreadable`` raises it only to its own user.
    """

    def submissions() -> Iterator[Submission]:
        for view in views:
            with contextlib.suppress(*unreadable):
                yield from view.submissions.values()

    shared = QueueView(submissions)
    for view in views:
        view._shared = shared
