"""Read the submissions that a run folder records, and define a queue's answer about them.

A submission is a launch of a job's tasks, a controller (a driver that runs as a cluster job), or a launcher
(a user's own batch job that drives the run). Each has a token, under which the queue lists it. Commands
such as ``tokenmill status`` and ``tokenmill cancel`` use these records to find a run's jobs in the queue.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from tokenmill import storage
from tokenmill.executors.waiting.launchers import Launcher, list_launchers
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of
from tokenmill.storage.names import MANIFEST_JSON
from tokenmill.storage.sharing import user_name

STATUS_SECONDS = 5.0
"""Timeout of a queue query for which a user is waiting. After it, heartbeats are used instead."""
OUTCOME_KIND = "outcome"
"""Kind of the job that succeeds when a detached run is complete. Its record is among the controllers'."""
_ABANDONED = "abandoned.json"


@dataclass(frozen=True, kw_only=True)
class Submission:
    """A launch, a controller or a launcher that was submitted to SLURM."""

    token: str
    owner: str
    """Name of the user who submitted it."""
    cluster: str
    """SLURM's ClusterName; empty if it was not recorded."""
    is_controller: bool = False
    kind: str = ""
    """For a controller, either "job" or "gate"."""
    is_standby: bool = False
    """Whether the submission is a controller that starts only if another controller fails."""
    allocation: str = ""
    """Token of the shared allocation that the launch runs in, or "" if it shares none.

    The queue lists the launch under that token.
    """
    route: str = ""
    """The cluster to name in queries (the site's ``cluster``), or "" for the local cluster."""
    launcher: Launcher | None = None
    """The record of a user's own batch job, if the submission is one."""

    def __str__(self) -> str:
        on_cluster = f" on cluster {self.cluster}" if self.cluster else ""
        return f"launch {self.token} of {self.owner}{on_cluster}"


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
        """Whether the job's processes are running."""
        return self.state in ("RUNNING", "SIGNALING", "RESIZING")

    @property
    def is_ending(self) -> bool:
        """Whether SLURM is ending the job's processes. It may requeue the job afterwards."""
        return self.state in ("COMPLETING", "STAGE_OUT")


class QueueAnswer(Protocol):
    """The result of one query of a scheduler's queue. The query is made when the result is first needed."""

    @property
    def submissions(self) -> Mapping[str, Submission]:
        """The submissions that were recorded before the query, by token."""

    @property
    def listed(self) -> dict[str, list[QueuedJob]] | None:
        """The queued jobs of each submission, by token, or None if the scheduler does not answer."""

    def is_visible(self, submission: Submission) -> bool:
        """Whether this queue would list a submission."""

    def jobs(self, token: str) -> list[QueuedJob] | None:
        """Return a submission's queued jobs, or None if they are unknown.

        An empty list means that the submission has certainly left the queue.
        """

    def has_controller(self) -> bool:
        """Whether a controller or a launcher of the run is queued, which will continue it."""


def _build_submission(token: str, intent: Mapping[str, Any], url: str, *, is_controller: bool) -> Submission:
    """Return the submission that the record ``intent``, stored at ``url``, describes."""
    # If the record names no owner, the file's owner is used.
    owner = intent.get("owner") or user_name(storage.local_path(url).stat().st_uid)
    return Submission(
        token=token,
        owner=owner,
        cluster=intent.get("cluster", ""),
        is_controller=is_controller,
        allocation=intent.get("allocation", ""),
        route=intent.get("route", ""),
        kind=intent.get("kind", ""),
        is_standby=intent.get("is_standby", False),
    )


def submission_of(folder: JobFolder, launch: str) -> Submission | None:
    """Return the submission record of a launch, or None if the launch did not go to SLURM."""
    intent = folder.intent(launch)
    if intent.get("executor") != "slurm" or not storage.is_local(folder.url):
        return None
    return _build_submission(
        launch, intent, folder.at("submissions", launch, "intent.json"), is_controller=False
    )


def submissions_of(folders: Iterable[JobFolder]) -> list[Submission]:
    """Return the launches of the given jobs that were submitted to SLURM."""
    found = (submission_of(folder, launch) for folder in folders for launch in folder.launch_order())
    return [submission for submission in found if submission]


def controllers_of(run_url: str) -> list[Submission]:
    """Return the controllers (drivers that run as cluster jobs) that were submitted for a run."""
    return [job for job in _read_controller_folder(run_url) if job.kind != OUTCOME_KIND]


def list_outcome_jobs(run_url: str) -> list[Submission]:
    """Return the jobs that were submitted to report a run's outcome. They do not keep the run active."""
    return [job for job in _read_controller_folder(run_url) if job.kind == OUTCOME_KIND]


def _read_controller_folder(run_url: str) -> list[Submission]:
    folder = storage.join(run_url, "controllers")
    urls = {token: storage.join(folder, token, "intent.json") for token in storage.list_names(folder)}
    return [
        _build_submission(token, storage.read_json(url), url, is_controller=True)
        for token, url in urls.items()
        if storage.exists(url)
    ]


def launchers_of(run_url: str) -> list[Submission]:
    """Return the users' own batch jobs that have driven a run. A complete run has no use for them."""
    launchers = list_launchers(run_url)
    if not launchers or all(has_manifest(folder.url) for folder in folders_of(run_url).values()):
        return []
    return [
        Submission(
            token=f"{launcher.job_id} {launcher.run_path}",  # one job may drive several runs
            owner=owner,
            cluster=launcher.cluster,
            launcher=launcher,
        )
        for launcher, owner in launchers
    ]


def list_launcher_jobs(queue: QueueAnswer) -> list[QueuedJob]:
    """Return the queued and running jobs of a run's launchers, without those that are ending for good."""
    tokens = [token for token, submission in queue.submissions.items() if submission.launcher]
    return [job for token in tokens for job in (queue.listed or {}).get(token, ()) if not job.is_ending]


def list_open_submissions(run_url: str, skipped: Collection[str] = ()) -> list[Submission]:
    """Return the submissions of a run's incomplete jobs, and its controllers."""
    folders = [folder for name, folder in folders_of(run_url).items() if name not in skipped]
    incomplete = [folder for folder in folders if not has_manifest(folder.url)]
    return [*submissions_of(incomplete), *controllers_of(run_url)]


def is_open(folder: JobFolder, launch: str) -> bool:
    """Return whether a launch may still be expected to finish its job.

    This holds for the newest launch of an incomplete job, unless a driver has recorded the launch's end, or
    a user has abandoned the launch.
    """
    end_markers = [folder.at("submissions", launch, name) for name in ("judged.json", _ABANDONED)]
    if any(map(storage.exists, (folder.at(MANIFEST_JSON), *end_markers))):
        return False
    return folder.launch_order()[-1:] == [launch]


def abandon(folder: JobFolder, launch: str) -> None:
    """Record that no driver is to wait for a launch whose queue it cannot see."""
    storage.write_atomic(folder.at("submissions", launch, _ABANDONED), storage.dump_json({"launch": launch}))
