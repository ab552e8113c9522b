"""Launches, and the ``Executor`` interface through which the driver starts them.

    driver ── Launch ──► Executor.launch ──► record_intent, then task_command for each task ──► workers
    driver ◄── tokens ── Executor.live

A task is one worker process, and a shard is one piece of a job's input. A launch is a set of tasks for one
job, which are started or queued together. A job gets another launch whenever its tasks end with work left.

A job is an array or a gang. The tasks of an array take shards independently. The tasks of a gang are ranks,
which start together and work on one shard, as in training.

Usually each launch has its own allocation at the scheduler. To wait in the queue only once, several jobs can
share one allocation instead. A second driver then runs inside that allocation and launches their tasks.

Every back end implements ``Executor``. The optional parts of the interface are in ``capabilities``.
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

# Marker files in the folder of a launch.
START_NOTE = "allocation.out"
"""File whose presence shows that the launch's shared allocation has started."""
STOPPED_MARK = "stopped"
"""File that marks a launch which exits with code 0 although work is left.

No dependent job may be queued behind such a launch.
"""
SURPLUS_MARK = "preemptible"
"""File that marks an array launch which may still have queued tasks when its job is complete.

The task that deletes the file ends the launch. The name is part of the job folder's format.
"""


@dataclass(frozen=True, kw_only=True)
class Launch:
    """A set of tasks for one job."""

    token: str
    """Random name of the launch in the run folder and at the scheduler, which reuses its own ids."""
    folder: JobFolder
    num_tasks: int
    """Number of tasks of an array, or of ranks of a gang."""
    after: tuple["Launch", ...] = ()
    """Launches of parent jobs that must succeed first; only for executors that queue."""
    resources: Resources | None = None
    """Resources that override the job's, for example after attempts ran out of memory."""
    exclude: tuple[str, ...] = ()
    """Nodes to avoid."""
    epoch: int = 0
    """Number of the driver that made the launch. Each new driver of a run has a higher number."""
    recipe: Recipe | None = None
    """The run's recipe. Only set in a dry run, where the executor cannot read it from the run folder."""
    allocation: str = ""
    """Token of the allocation that the launch shares with other jobs. Empty if nothing is shared."""
    partner_slots: Mapping[str, int] = field(default_factory=dict, compare=False)
    """Queue slots to keep free, by job name, where the scheduler limits a user's jobs.

    Partners are jobs that must run at the same time, such as the trainer and the sampler of GRPO.
    """

    @property
    def is_placeholder(self) -> bool:
        """Whether the launch only reserves the job's place in a shared allocation.

        A placeholder has the token of the allocation. The driver inside the allocation starts the job's tasks
        in separate launches, which have their own tokens.
        """
        return self.token == self.allocation

    @property
    def asked(self) -> Resources:
        """The CPUs, GPUs, memory and time that the launch requests for each task."""
        return self.resources or self.folder.job.resources

    @property
    def url(self) -> str:
        """Folder of the launch's records."""
        return self.folder.at("submissions", self.token)


class Executor(Protocol):
    """The interface of a back end, which starts tasks and reports which of them may still run.

    An executor knows nothing about shards.
    """

    name: str
    """Value of ``--executor``."""
    queues: bool
    """Whether the executor can queue a job until the job's parents have ended."""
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
        """Return the tokens of the queued or running launches; None if the scheduler does not answer."""

    def tasks_left(self, launch: Launch) -> Set[int] | None:
        """Return the indices of a launch's queued or running tasks; None if they are unknown."""

    def ends(self, launch: Launch) -> Mapping[str, str]:
        """Return why each task ended, keyed by the scheduler's id of the task: ``{"81_3": "oom"}``."""

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Signal the remaining tasks of a complete job, so that they notice its completion and exit."""

    def cancel(self, launches: Sequence[Launch]) -> None:
        """End the tasks of launches."""

    def preview(self, launch: Launch) -> list[str]:
        """Return the scripts that ``launch`` would submit, or a one-line description."""


class BlockingExecutor:
    """Base of executors whose ``launch`` runs one task in the driver's process and returns at its end."""

    queues = False
    poll_seconds = 0.1
    settle_seconds = 0.0

    def num_tasks(self, wanted: int) -> int:
        """Return at most 1, since the driver's process runs one task at a time."""
        return min(wanted, 1)

    def free_slots(self) -> int:
        """Return 1, since one task can always start."""
        return 1

    def live(self, launches: Sequence[Launch]) -> set[str]:
        """Return an empty set, since every launch has ended by the time ``launch`` returns."""
        return set()

    def tasks_left(self, launch: Launch) -> set[int]:
        """Return an empty set, since no task outlives the call of ``launch``."""
        return set()

    def ends(self, launch: Launch) -> dict[str, str]:
        """Return no reasons, since a task that dies takes the driver with it."""
        return {}

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Do nothing, since no task is left to signal."""

    def cancel(self, launches: Sequence[Launch]) -> None:
        """Do nothing, since no task is left to cancel."""

    def preview(self, launch: Launch) -> list[str]:
        """Return an empty list, since no script is submitted."""
        return []


class Obstacle(NamedTuple):
    """A scheduler's report that a queued launch is stuck, for example because it is held."""

    action: Literal["relaunch", "fail", "wait"]
    """The action that the driver takes in response."""
    reason: str


def new_token() -> str:
    """Return a random token to identify a new launch."""
    return os.urandom(4).hex()


def record_intent(
    launch: Launch, executor: Executor | str, cluster: str = "", details: Mapping[str, Any] | None = None
) -> None:
    """Write a launch's ``intent.json`` before its tasks start, so that any driver can find and cancel them.

    Args:
        launch: the launch that is about to start.
        executor: the calling executor. Its name is enough if it does not queue.
        cluster: name of the cluster that gets the launch.
        details: further keys of the record, which only this executor reads.
    """
    intent: dict[str, Any] = {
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
        intent["allocation"] = launch.allocation
    if launch.asked.max_nodes:
        intent["max_nodes"] = launch.asked.max_nodes
    if not isinstance(executor, str):
        intent["queues"] = executor.queues
    storage.write_atomic(storage.join(launch.url, "intent.json"), storage.dump_json(intent, indent=1))


def task_command(launch: Launch, task: int, local_rank: int = 0, python: str = sys.executable) -> list[str]:
    """Return the command that runs one task of a launch, or one rank of a gang, under any scheduler.

    The command exits with 0 on success, with 85 if it stopped on request or for its time limit, and otherwise
    with 1.
    """
    words = python_command("-u", "-m", "tokenmill.executors.worker", python=python)
    words += ["--job-folder", launch.folder.url, "--launch", launch.token]
    words += ["--num-tasks", str(launch.num_tasks), "--task", str(task), "--local-rank", str(local_rank)]
    return words


def check_recorded(launch: Launch, executor: Executor) -> None:
    """Raise ``ConfigError`` if an executor has started a launch without calling ``record_intent``.

    No driver could find or cancel such a launch.
    """
    if not isinstance(executor, BlockingExecutor) and not launch.folder.intent(launch.token):
        raise ConfigError(
            "the executor has not recorded its launch",
            where=f"{type(executor).__module__}.{type(executor).__name__}.launch",
            fix="call tokenmill.executors.launch.record_intent(launch, self) before the tasks start",
        )


def is_queued(folder: JobFolder, launch: str) -> bool:
    """Whether a launch was given to a scheduler, so that its tasks outlive their driver."""
    intent = folder.intent(launch)
    if "queues" in intent:
        return bool(intent["queues"])
    return intent.get("executor") == "slurm"  # SLURM's records omit the key


def launches_of(folder: JobFolder) -> list[Launch]:
    """Return the recorded launches of a job, oldest first."""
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
