"""The submissions that a run folder records, and the answer of a scheduler's queue about them."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from tokenmill import storage
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of
from tokenmill.storage.names import MANIFEST_JSON
from tokenmill.storage.sharing import user_name

__all__ = [
    "QueuedJob",
    "Submission",
    "abandon",
    "controllers_of",
    "is_open",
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
    allocation: str = ""
    """Token of the shared allocation that it runs in, under which the queue lists it."""
    route: str = ""
    """The site's ``cluster``, which queries have to name; empty if it went to the local cluster."""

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


class QueueAnswer(Protocol):
    """One answer of a scheduler's queue, which is asked when the answer is first needed."""

    @property
    def submissions(self) -> Mapping[str, Submission]:
        """Token -> submission, of those that were recorded before the query."""

    @property
    def listed(self) -> dict[str, list[QueuedJob]] | None:
        """Token -> its jobs in the queue; None if the scheduler does not answer."""

    def is_visible(self, submission: Submission) -> bool:
        """Whether this queue would list a submission."""

    def jobs(self, token: str) -> list[QueuedJob] | None:
        """Jobs of a submission; empty if it has certainly left the queue, None if that is not known."""

    def has_controller(self) -> bool:
        """Whether a controller of the run is queued, which will continue it."""


def _recorded(token: str, intent: Mapping[str, Any], url: str, *, is_controller: bool) -> Submission:
    owner = intent.get("owner") or user_name(storage.local_path(url).stat().st_uid)  # of an earlier release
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


def list_open_submissions(run_url: str, skipped: Collection[str] = ()) -> list[Submission]:
    """Return the submissions of a run's incomplete jobs, and its controllers."""
    folders = [folder for name, folder in folders_of(run_url).items() if name not in skipped]
    incomplete = [folder for folder in folders if not has_manifest(folder.url)]
    return [*submissions_of(incomplete), *controllers_of(run_url)]


def is_open(folder: JobFolder, launch: str) -> bool:
    """Whether a launch is the newest of an incomplete job, and neither a driver nor a user has closed it."""
    closed = (folder.at("submissions", launch, name) for name in ("judged.json", _ABANDONED))
    if any(map(storage.exists, (folder.at(MANIFEST_JSON), *closed))):
        return False
    return folder.launch_order()[-1:] == [launch]


def abandon(folder: JobFolder, launch: str) -> None:
    """Record that no driver is to wait for a launch whose queue it cannot see."""
    storage.write_atomic(folder.at("submissions", launch, _ABANDONED), storage.dump_json({"launch": launch}))
