"""Look up a run's jobs in the SLURM queue, as any user and from any login node.

The driver and ``tokenmill status`` both read the queue through a ``QueueView``. Jobs are matched to a run's
submissions by the token in their names. For a user's own batch job, see ``launcher_jobs``.

A listed job certainly exists. A missing job has left the queue only if this is the cluster to which it was
submitted, and if the current user may see its owner's jobs. Otherwise its state is unknown.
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
from tokenmill.backends.slurm.commands.launcher_jobs import find_launcher_job
from tokenmill.errors import SubmissionError
from tokenmill.executors.waiting.job_names import read_job
from tokenmill.executors.waiting.submissions import STATUS_SECONDS, QueuedJob, Submission, list_launcher_jobs
from tokenmill.storage.sharing import user_name


def _is_known_user(name: str) -> bool:
    try:
        return name.isdigit() or bool(pwd.getpwnam(name))
    except KeyError:  # squeue would refuse the name
        return False


def jobs_command(submissions: Iterable[Submission | None]) -> list[str]:
    """Return the start of an ``squeue`` command for the current user's and the owners' jobs."""
    me = user_name(os.getuid())
    owners = {submission.owner for submission in submissions if submission}
    other_owners = sorted(filter(_is_known_user, owners - {me}))
    users = f"--user={','.join([me, *other_owners])}" if other_owners else "--me"
    return [users if word == "--me" else word for word in OWN_JOBS]


def query_queues(
    submissions: Sequence[Submission | None], options: Sequence[str], timeout_seconds: float | None = None
) -> list[str]:
    """Run ``squeue`` on every cluster that the submissions went to, and return the combined lines.

    Raises:
        SubmissionError: one of the clusters does not answer.
    """
    lines: list[str] = []
    for route in sorted({submission.route for submission in submissions if submission}) or [""]:
        with on_cluster(route):
            answer = run_client([*jobs_command(submissions), *options], timeout_seconds=timeout_seconds)
        known = set(lines)  # skip duplicates: the local cluster may be queried both by name and as ""
        lines += [line for line in answer.splitlines() if line not in known]
    return lines


class QueueView:
    """A snapshot of a run's jobs in the queue, from an ``squeue`` call made on first use.

    Args:
        submissions: a function that returns the submissions to look for.
        timeout_seconds: the timeout of each query.
        config: a function that returns the current cluster's settings, which are needed when a job is
            missing. By default it calls ``scontrol``.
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
        """The submissions that were recorded before the query, by token."""
        return {submission.token: submission for submission in self._read_submissions() if submission}

    @cached_property
    def listed(self) -> dict[str, list[QueuedJob]] | None:
        """The queued jobs by the token (unique id) of their submission, or None if SLURM does not answer."""
        if self._shared:
            return self._shared.listed
        try:
            options = ["--format=%j|%i|%u|%T|%P|%r"]
            lines = query_queues(list(self.submissions.values()), options, self._timeout_seconds)
            jobs = defaultdict(list, self._find_launchers(lines))
        except SubmissionError:
            return None
        for line in lines:
            fields = line.strip().split("|", 5)
            if len(fields) == len(QueuedJob._fields) and read_job(fields[0]):
                jobs[read_token(fields[0])].append(QueuedJob(*fields))
        # A launch that runs as steps of a shared allocation is listed under that allocation's jobs.
        step_launches = [
            submission for submission in self.submissions.values() if submission.allocation in jobs
        ]
        return dict(jobs) | {submission.token: jobs[submission.allocation] for submission in step_launches}

    def _find_launchers(self, lines: Sequence[str]) -> dict[str, list[QueuedJob]]:
        """Return the job of each launcher that the ``lines`` of ``squeue`` list, by its token."""
        found = {}
        for token, submission in self.submissions.items():
            launcher = submission.launcher
            job = launcher and find_launcher_job(launcher, submission.owner, lines, self._timeout_seconds)
            if job and self.is_visible(submission):  # another cluster's job may have the same id and name
                found[token] = [job]
        return found

    def _config(self, route: str) -> Mapping[str, str] | None:
        """Return the cached settings of the cluster named ``route``, or None if they cannot be read."""
        if self._shared:
            return self._shared._config(route)
        if route not in self._configs:
            self._configs[route] = None
            with on_cluster(route), contextlib.suppress(SubmissionError):
                self._configs[route] = self._read_config()
        return self._configs[route]

    def is_visible(self, submission: Submission) -> bool:
        """Return whether ``squeue`` would show a submission's jobs to the current user.

        A submission without a recorded cluster is assumed to be on this cluster.
        """
        is_own = submission.owner == user_name(os.getuid())
        if is_own and not submission.cluster:
            return True
        config = self._config(submission.route)
        if config is None or submission.cluster not in ("", config.get("ClusterName")):
            return False
        is_private = "jobs" in config.get("PrivateData", "").lower()
        return is_own or (_is_known_user(submission.owner) and not is_private)

    def jobs(self, token: str) -> list[QueuedJob] | None:
        """Return the queued jobs of the submission with this token.

        The list is empty if the submission has certainly left the queue. None means that this is unknown.
        """
        submission = self.submissions.get(token)
        if submission is None or self.listed is None:
            return None
        if token in self.listed:
            return self.listed[token]
        return [] if submission.cluster and self.is_visible(submission) else None

    def has_controller(self) -> bool:
        """Return whether the queue has a controller job or a launcher that will continue the run."""
        if list_launcher_jobs(self):
            return True
        tokens = [token for token, submission in self.submissions.items() if submission.is_controller]
        return any(not job.is_ending for token in tokens for job in (self.listed or {}).get(token, ()))


def share_query(views: Sequence[QueueView], unreadable: tuple[type[Exception], ...]) -> None:
    """Make the unread queue views of several runs share one ``squeue`` call.

    If reading one view's submissions raises an error in ``unreadable``, the other views are not affected.
    """

    def submissions() -> Iterator[Submission]:
        for view in views:
            with contextlib.suppress(*unreadable):
                yield from view.submissions.values()

    shared = QueueView(submissions)
    for view in views:
        view._shared = shared
