"""Launches and the interface of executors.

A launch is a set of tasks for one job, started or queued together. Its token names everything that belongs
to it, at the scheduler too, because scheduler ids are reused. The tasks of an array take shards
independently. The tasks of a gang are ranks, which start together and work on one shard.

A back end implements ``Executor``, and the driver calls it. The other protocols here are optional.
"""

import os
import sys
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, Protocol

from tokenmill import storage
from tokenmill.base.child_python import python_command
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Recipe, Resources
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.storage.sharing import user_name

__all__ = [
    "BlockingExecutor",
    "Executor",
    "Launch",
    "Obstacle",
    "check_recorded",
    "is_queued",
    "launches_of",
    "new_token",
    "record_intent",
    "task_command",
]

START_NOTE = "allocation.out"
"""File in the folder of each placeholder, written when its shared allocation starts."""
STOPPED_MARK = "stopped"
"""File in a launch's folder: it ends with exit code 0 although work is left, so no child may wait for it."""
PREEMPTIBLE_MARK = "preemptible"
"""File in an array's launch folder: its tasks may end as preempted although they have done all the work."""


@dataclass(frozen=True, kw_only=True)
class Launch:
    """A set of tasks for one job."""

    token: str
    """Unique name: eight hexadecimal digits."""
    folder: JobFolder
    num_tasks: int
    """Tasks (array) or ranks (gang)."""
    after: tuple["Launch", ...] = ()
    """Launches of parents that must succeed first; only for executors that queue."""
    resources: Resources | None = None
    """Resources that override the job's, for example after attempts ran out of memory."""
    exclude: tuple[str, ...] = ()
    """Nodes to avoid."""
    epoch: int = 0
    """Epoch of the driver that made the launch."""
    recipe: Recipe | None = None
    """The recipe of a dry run, which has recorded none."""
    allocation: str = ""
    """Token of the allocation that it shares with other jobs; empty if it has its own."""
    partner_slots: Mapping[str, int] = field(default_factory=dict, compare=False)
    """Trainer or sampler that this job or a launched one still lacks -> its slots in a limited queue."""

    @property
    def is_placeholder(self) -> bool:
        """Whether the launch only represents a shared allocation, whose own driver launches the tasks."""
        return self.token == self.allocation

    @property
    def asked(self) -> Resources:
        """Resources requested for a task of this launch."""
        return self.resources or self.folder.job.resources

    @property
    def url(self) -> str:
        """Folder of the launch's records."""
        return self.folder.at("submissions", self.token)


class Executor(Protocol):
    """Starts tasks and reports which may still run; knows nothing of shards."""

    name: str
    """Value of ``--executor``."""
    queues: bool
    """True if it can hold a job until the job's parents have ended."""
    poll_seconds: float
    """Seconds between polls."""
    settle_seconds: float
    """Seconds to wait after a launch has left the queue, since its last records may appear late."""

    def num_tasks(self, wanted: int) -> int:
        """Return how many of the wanted tasks one launch may have."""

    def free_slots(self) -> int:
        """Return the number of tasks that could start now."""

    def launch(self, launch: Launch) -> None:
        """Start or queue the tasks."""

    def live(self, launches: Sequence[Launch]) -> set[str] | None:
        """Tokens of launches of which a task may still run; None if that is unknown now."""

    def tasks_left(self, launch: Launch) -> Set[int] | None:
        """Return the indices of a launch's queued or running tasks; None if they are not known singly."""

    def ends(self, launch: Launch) -> Mapping[str, str]:
        """Return why the tasks of a launch ended, where known: a class of ``failures`` by scheduler id."""

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Prompt the tasks of a complete job to check whether their shards are done."""

    def cancel(self, launches: Sequence[Launch]) -> None:
        """End the tasks of launches."""

    def preview(self, launch: Launch) -> list[str]:
        """Scripts that ``launch`` would submit, or a one-line description."""


class BlockingExecutor:
    """Base of executors whose ``launch`` runs one task in the driver's process and returns at its end."""

    queues = False
    poll_seconds = 0.1
    settle_seconds = 0.0

    def num_tasks(self, wanted: int) -> int:
        """At most one."""
        return min(wanted, 1)

    def free_slots(self) -> int:
        """Always one."""
        return 1

    def live(self, launches: Sequence[Launch]) -> set[str]:
        """Always empty."""
        return set()

    def tasks_left(self, launch: Launch) -> set[int]:
        """Always empty."""
        return set()

    def ends(self, launch: Launch) -> dict[str, str]:
        """Always empty: a task that dies takes the driver with it."""
        return {}

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Do nothing."""

    def cancel(self, launches: Sequence[Launch]) -> None:
        """Do nothing."""

    def preview(self, launch: Launch) -> list[str]:
        """Always empty: no script is needed."""
        return []


class Obstacle(NamedTuple):
    """A reason for which a queued launch will not start by itself, and what to do."""

    action: Literal["relaunch", "fail", "wait"]
    reason: str


def new_token() -> str:
    """Token of a new launch."""
    return os.urandom(4).hex()


def record_intent(
    launch: Launch, executor: Executor | str, cluster: str = "", details: Mapping[str, Any] | None = None
) -> None:
    """Record a launch before it starts, with its owner and the name of its cluster.

    An executor passes itself; its name alone is enough if it does not queue. ``details`` are further keys
    of the record, which only that executor reads.
    """
    value: dict[str, Any] = {
        "launch": launch.token,
        "number": len(launch.folder.launch_order()),
        "executor": executor if isinstance(executor, str) else executor.name,
        "owner": user_name(os.getuid()),
        "cluster": cluster,
        "num_tasks": launch.num_tasks,
        "after": [parent.token for parent in launch.after],
        "memory_bytes": launch.asked.memory_bytes,
        "time_seconds": launch.asked.time_seconds,
        "exclude": list(launch.exclude),
        "epoch": launch.epoch,
        "done": len(launch.folder.done()),
        **(details or {}),
    }
    if launch.allocation:
        value["allocation"] = launch.allocation
    if not isinstance(executor, str):
        value["queues"] = executor.queues
    storage.write_atomic(storage.join(launch.url, "intent.json"), storage.dump_json(value, indent=1))


def is_queued(folder: JobFolder, launch: str) -> bool:
    """Whether a launch was given to a scheduler, so that its tasks outlive their driver."""
    intent = folder.intent(launch)
    return bool(intent.get("queues", intent.get("executor") == "slurm"))  # SLURM's records omit the key


def check_recorded(launch: Launch, executor: Executor) -> None:
    """Raise ConfigError if an executor has started a launch without a record, which nothing could cancel."""
    if not isinstance(executor, BlockingExecutor) and not launch.folder.intent(launch.token):
        raise ConfigError(
            "the executor has not recorded its launch",
            where=f"{type(executor).__module__}.{type(executor).__name__}.launch",
            fix="call tokenmill.executors.launch.record_intent(launch, self) before the tasks start",
        )


def task_command(launch: Launch, task: int, local_rank: int = 0, python: str = sys.executable) -> list[str]:
    """Return the command that runs one task of a launch, or one rank of a gang, under any scheduler.

    Its exit code is 0 if it ended well, 85 if it stopped on request or for its time limit, and else 1.
    """
    words = python_command("-u", "-m", "tokenmill.executors.worker", python=python)
    words += [
        "--job-folder",
        launch.folder.url,
        "--launch",
        launch.token,
        "--num-tasks",
        str(launch.num_tasks),
    ]
    return [*words, "--task", str(task), "--local-rank", str(local_rank)]


def launches_of(folder: JobFolder) -> list[Launch]:
    """Recorded launches of a job, oldest first."""
    intents = [
        storage.read_json(folder.at("submissions", token, "intent.json")) for token in folder.launch_order()
    ]
    return [
        Launch(
            token=intent["launch"],
            folder=folder,
            num_tasks=intent["num_tasks"],
            allocation=intent.get("allocation", ""),
        )
        for intent in intents
    ]
