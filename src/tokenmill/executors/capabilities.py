"""Capabilities of executors beyond ``launch.Executor``; callers reach them through ``adapter``.

An executor has a capability if it has its attributes, without inheriting anything.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from tokenmill.config.values import Place
from tokenmill.executors.demands import GroupSubmitter
from tokenmill.executors.launch import Launch, Obstacle
from tokenmill.executors.sites.billing import Quote
from tokenmill.executors.waiting.submissions import STATUS_SECONDS, QueueAnswer, Submission
from tokenmill.run_folder.jobs.job import Job, Resources

if TYPE_CHECKING:
    from tokenmill.executors.launch_code import LaunchCode
    from tokenmill.executors.sites.site import Site

__all__ = [
    "ChecksMachine",
    "ChecksRequests",
    "ChoosesNodes",
    "DescribesQueue",
    "FreezesCode",
    "HasSite",
    "KeepsQueueView",
    "RunsControllers",
    "Scheduler",
    "SharesGpus",
]


@runtime_checkable
class ChecksMachine(Protocol):
    """An executor that needs programs or libraries on the machine of the driver."""

    def check(self) -> None:
        """Raise a ``TokenmillError`` if one is missing; it is called before anything is written."""


@runtime_checkable
class ChecksRequests(Protocol):
    """An executor that knows before a submission which requests are beyond its cluster's limits."""

    def check_requests(self, jobs: Sequence[Job]) -> list[str]:
        """Return a sentence with a fix for each limit that would keep some of the jobs from starting."""


@runtime_checkable
class Scheduler(Protocol):
    """Further methods of an executor whose cluster has rules of its own."""

    def bounded(self, resources: Resources) -> Resources:
        """The resources, with their growth after failures capped at the cluster's limits."""

    def obstacle(self, launch: Launch) -> Obstacle | None:
        """Obstacle of a launch, as of the last call of ``live``."""


@runtime_checkable
class PacksWorkers(Protocol):
    """Further methods of an executor whose limits depend on how many tasks fit on a node."""

    def count_tasks(self, resources: Resources, num_shards: int) -> int:
        """Return the number of tasks for an array's launch. This replaces ``Executor.num_tasks``."""

    def bound_workers(self, resources: Resources) -> Resources:
        """Cap the resources of an array at the cluster's limits. This replaces ``Scheduler.bounded``."""


@runtime_checkable
class ChoosesNodes(Protocol):
    """Further methods of an executor that can keep tasks away from nodes."""

    def avoid(self, launches: Sequence[Launch], excluded: Sequence[str], cleared: Sequence[str]) -> bool:
        """Pass a change of the excluded nodes on to queued tasks; False if it has to be tried again."""

    def failed_hosts(self, launch: Launch) -> list[str]:
        """Nodes on which the batch scripts of an ended launch failed, where known."""


@runtime_checkable
class SharesGpus(Protocol):
    """Further method of an executor that has no scheduler to hand out GPUs."""

    def room(self, job: Job, num_tasks: int) -> int:
        """Return how many of the wanted tasks have free GPUs now. With 0, the job has to wait.

        Raises:
            SubmissionError: there will never be enough.
        """


@runtime_checkable
class QuotesScripts(Protocol):
    """An executor whose scheduler may allocate, and bill, more than the tasks ask for."""

    def quote(self, script: str, resources: Resources | None) -> list[Quote]:
        """Return what the script of a job with these resources is allocated; None: that of a controller."""


@dataclass(frozen=True, kw_only=True)
class TaskCeiling:
    """The most that one task of an array can get; what is not known is infinite."""

    memory_bytes: float = math.inf
    is_memory_fixed: bool = False
    """Whether the user has chosen that memory, by a flag of the site."""
    seconds: float = math.inf
    time_source: str = ""
    """The limit behind ``seconds``, such as "partition cpu"."""
    node_cores: int = 0
    """Cores of its node; 0: unknown."""
    node_tasks: int = 0
    """Tasks like it that its node holds; 0: unknown."""


class LimitPolicy(Protocol):
    """Keeps a run and its controllers within what the scheduler allows the user."""

    site_file: Place
    """The lines of the site's keys, for messages."""
    keeps_slot: bool
    """Whether submissions leave room for a controller; it is set for a driver that will detach."""
    leaves_rest_to_gate: bool
    """Whether the queue is as full as it may be, so that a driver which detaches need not wait for room."""
    is_in_the_way: bool
    """Whether this process is a controller that keeps a job waiting, and must hand over to a gate."""

    def describe_problems(self, jobs: Sequence[Job]) -> list[str]:
        """Return a sentence with a fix for each limit on resources, jobs or hours that the jobs exceed."""

    def admit(self, jobs: Sequence[Job]) -> list[str]:
        """Return those sentences, or raise ``SubmissionError`` if a job can never start."""

    def choose_cores(self, job: Job) -> int:
        """Return the cores for each task of a job with GPUs whose recipe names none."""

    def fit_default_time(self, job: Job) -> Job:
        """Return a job whose recipe names no time with the longest one allowed, if the default is more."""

    def find_ceiling(self, job: Job) -> TaskCeiling:
        """Return the most time and memory that a task of an array can get."""

    def should_check_hours(self, jobs: Sequence[Job]) -> bool:
        """Return whether a user is starting jobs whose hours are limited, so that an estimate is of use."""

    def check_hours(self, uses: Sequence[tuple[Job, str, float]]) -> list[str]:
        """Return a warning for each grant of hours that does not cover the run.

        Args:
            uses: each job, its script, and the expected seconds of all its allocations together.
        """

    def find_missing_hours(self, launch: Launch) -> str:
        """Name the grant of hours that does not cover a pending launch; empty if the launch may start."""

    def check_controller(self, kind: str) -> None:
        """Raise ``SubmissionError`` if no controller can work; only warn of the gate behind a "process"."""

    def choose_controller(self, kind: str, jobs: Sequence[Job]) -> str:
        """Return "job" or "gate": the kind of controller that leaves these jobs what they need."""

    def poll(self, launches: Sequence[Launch], queue: QueueAnswer) -> None:
        """Act on the launches that wait in the queue; the driver calls this at every tick."""


@runtime_checkable
class HasLimitPolicy(Protocol):
    """An executor whose scheduler limits the resources, jobs and hours of a user."""

    last_queue: QueueAnswer

    @property
    def limit_policy(self) -> LimitPolicy:
        """The policy of this executor's run."""


@runtime_checkable
class DividesCores(Protocol):
    """An executor that has its nodes already, and divides their cores among the jobs."""

    def choose_cores(self, job: Job, partners: Sequence[Job]) -> int:
        """As ``LimitPolicy.choose_cores``; the ``partners`` must run at the same time."""


@dataclass(frozen=True, kw_only=True)
class AllocatedNode:
    """The part of a node that an allocation holds. Memory that is not known is 0."""

    gpus: int
    memory_bytes: int


@runtime_checkable
class MeasuresAllocation(Protocol):
    """An executor that has its nodes already, so that jobs can take their size from them."""

    def measure_allocation(self) -> list[AllocatedNode]:
        """Return the nodes of the allocation; none for a plan that is made outside one."""


@runtime_checkable
class CountsNodes(Protocol):
    """An executor that knows before a launch how it will spread a gang."""

    def count_nodes(self, job: Job) -> int:
        """Return the nodes on which a gang's ranks will run at least; 0 if that is unknown."""


@runtime_checkable
class HasSite(Protocol):
    """An executor with a site's file, whose prices, secrets and notification targets apply to its runs."""

    site: "Site"


@runtime_checkable
class FreezesCode(HasSite, Protocol):
    """An executor whose tasks import from the run's snapshot of the code."""

    code: "LaunchCode"


@runtime_checkable
class DescribesQueue(Protocol):
    """An executor that explains its queue, for ``plan``, ``status --watch`` and ``explain``."""

    def limits(self) -> list[str]:
        """Return a sentence for each limit on submissions."""

    def pending(self, launches: Sequence[Launch]) -> Mapping[tuple[str, str], int] | None:
        """Return the numbers of queued tasks by launch token and reason; None if that is unknown now."""


@runtime_checkable
class KeepsQueueView(Protocol):
    """An executor that keeps the scheduler's last answer, so that the driver's progress costs no query."""

    last_queue: QueueAnswer


@runtime_checkable
class SpansClusters(Protocol):
    """An executor with several queues, whose jobs cannot wait for those of another queue."""

    def can_queue_behind(self, job: Job, parent: Launch) -> bool:
        """Return whether a job can be queued before this launch of its parent has ended."""


@runtime_checkable
class EndsLaunches(Protocol):
    """An executor that can take the surplus tasks of a job out of its queue, and keep the job's children."""

    def end_launch(self, launch: Launch) -> None:
        """Let the children of a complete job start, and then cancel the launch's pending tasks.

        Raises:
            SubmissionError: the children still depend on the launch, so its tasks stay.
        """


@runtime_checkable
class RunsControllers(Protocol):
    """An executor that can submit ``tokenmill drive RUN --controller KIND`` as a job."""

    def hand_over(self, run_url: str, kind: str) -> str:
        """Submit the next controller; return its job id, or nothing if the run needs none."""

    def leave_gate(self, run_url: str) -> str:
        """Queue a gate behind a detached run; return a sentence that says what the user can expect."""

    def standby(self, run_url: str, kind: str, job_id: str) -> AbstractContextManager[None]:
        """Keep a controller queued that replaces the one with this job id if that dies inside the block."""


class AwaitsDependency(Protocol):
    """Follows the ``--dependency`` of a run."""

    is_waiting: bool
    """Whether the last call of ``allows_launch`` has kept a job waiting."""

    def allows_launch(self, run_url: str) -> bool:
        """Return whether the run has no open dependency; raises ``SubmissionError`` if it never will."""


@runtime_checkable
class HasDependencyWatch(Protocol):
    """An executor whose runs can wait for other jobs and runs."""

    dependency_watch: AwaitsDependency


@runtime_checkable
class SharesAllocations(Protocol):
    """An executor that can queue several jobs as one."""

    sharing: GroupSubmitter


@runtime_checkable
class FitsLaunches(Protocol):
    """An executor that divides a fixed set of nodes among its launches."""

    def fit(self, launch: Launch) -> Launch:
        """Return the launch with the tasks for which there is room now; with none, it has to wait."""


@runtime_checkable
class KeepsProcesses(Protocol):
    """An executor with processes of its own beside the tasks."""

    def end_helpers(self) -> None:
        """End those processes, since the run is over; a later launch starts them again."""


@runtime_checkable
class RunsInAllocation(Protocol):
    """An executor whose driver runs in the allocation of its tasks, and is suspended together with them."""

    is_inside_allocation: bool


@runtime_checkable
class RequeuesAllocation(Protocol):
    """An executor that can put the scheduler's job in which its driver runs back into the queue."""

    def has_requeued(self) -> bool:
        """Return whether it has done so. The scheduler then interrupts the driver, and starts it again."""


@runtime_checkable
class ReachesQueue(Protocol):
    """An executor that finds and ends the recorded submissions of any driver."""

    def view_queue(
        self, submissions: Callable[[], Iterable[Submission]], timeout_seconds: float | None = STATUS_SECONDS
    ) -> QueueAnswer:
        """Return the queue's answer about some submissions; None: wait as long as for a submission."""

    def share_query(self, answers: Sequence[QueueAnswer], unreadable: tuple[type[Exception], ...]) -> None:
        """Batch the pending queries; an error of the types ``unreadable`` affects only its own answer."""

    def cancel_queued(self, name: str, owner: str) -> None:
        """Cancel the jobs of this name; raises SubmissionError if the scheduler refuses."""

    def query_job_ids(self, scheduler_id: str) -> str:
        """Return the raw job ids of a task, one on a line; nothing if it has left the queue."""

    def list_nodes(self) -> Set[str]:
        """Return the names of the cluster's nodes; none if they are not known."""


class Promise(str):
    """The answer of ``leave_gate`` if a queued job continues the run. Released callers expect a text."""

    __slots__ = ()
