"""A run's jobs in SLURM's queue, for any user on any login host.

A job that is listed is there. That it is not listed proves something only if the queue is that of the cluster
to which it was submitted, and shows this user the jobs of its owner.
"""

import contextlib
import os
import pwd
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property

from tokenmill.backends.slurm.commands.client import OWN_JOBS, read_config, run_client
from tokenmill.backends.slurm.commands.clusters import (
    on_cluster,
)
from tokenmill.backends.slurm.commands.headers import read_token
from tokenmill.errors import SubmissionError
from tokenmill.executors.waiting.submissions import STATUS_SECONDS, QueuedJob, Submission
from tokenmill.storage.sharing import user_name

__all__ = ["QueueView", "jobs_command", "share_query"]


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


def query_queues(
    submissions: Sequence[Submission | None], options: Sequence[str], timeout_seconds: float | None = None
) -> list[str]:
    """Lines of ``squeue`` on all clusters of some submissions; raises SubmissionError if one is silent."""
    lines: list[str] = []
    for route in sorted({each.route for each in submissions if each}) or [""]:
        with on_cluster(route):
            answer = run_client([*jobs_command(submissions), *options], timeout_seconds=timeout_seconds)
        known = set(lines)  # a route may name the local cluster
        lines += [line for line in answer.splitlines() if line not in known]
    return lines


class QueueView:
    """One answer of ``squeue``, which is called when it is first needed.

    Args:
        submissions: returns those to ask for.
        timeout_seconds: of each query.
        config: returns the current cluster's settings; by default ``scontrol`` is asked, if a job is missing.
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
        self._configs: dict[str, Mapping[str, str] | None] = {}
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
        try:
            options = ["--format=%j|%i|%u|%T|%P|%r"]
            lines = query_queues(list(self.submissions.values()), options, self._timeout_seconds)
        except SubmissionError:
            return None
        jobs = defaultdict(list)
        for line in lines:
            fields = line.strip().split("|", 5)
            if len(fields) == len(QueuedJob._fields) and fields[0].startswith("tokenmill-"):
                jobs[read_token(fields[0])].append(QueuedJob(*fields))
        steps = [each for each in self.submissions.values() if each.allocation in jobs]
        return dict(jobs) | {each.token: jobs[each.allocation] for each in steps}

    def _config(self, route: str) -> Mapping[str, str] | None:
        if self._shared:
            return self._shared._config(route)
        if route not in self._configs:
            self._configs[route] = None
            with on_cluster(route), contextlib.suppress(SubmissionError):
                self._configs[route] = self._read_config()
        return self._configs[route]

    def is_visible(self, submission: Submission) -> bool:
        """Whether this queue would list a submission; one without a recorded cluster is taken to be here."""
        is_own = submission.owner == user_name(os.getuid())
        if is_own and not submission.cluster:
            return True
        config = self._config(submission.route)
        if config is None or submission.cluster not in ("", config.get("ClusterName")):
            return False
        is_private = "jobs" in config.get("PrivateData", "").lower()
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
