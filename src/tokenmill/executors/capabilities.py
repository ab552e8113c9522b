"""Optional protocols that an executor may implement in addition to ``launch.Executor``.

An executor has a capability if it has the protocol's attributes. It need not inherit from the protocol.
Most callers reach the capabilities through ``adapter.ExecutorAdapter``.

Terms used here:

- A launch is a set of tasks for one job. The tasks of an array job are independent, while the tasks of a
  gang are ranks that run together.
- A site is the file of settings for one cluster.
- A controller is a driver that runs as a cluster job, so that the user need not stay logged in.
- A gate is a short controller job that waits for the queued jobs to end, and then submits the remaining work.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from tokenmill.config.values import Place
from tokenmill.executors.demands import GroupSubmitter
from tokenmill.executors.launch import Launch, Obstacle
from tokenmill.executors.refusals import RunCheck, RunRequest
from tokenmill.executors.sites.billing import Quote
from tokenmill.executors.waiting.submissions import STATUS_SECONDS, QueueAnswer, Submission
from tokenmill.run_folder.jobs.job import Job, Resources

if TYPE_CHECKING:
    from tokenmill.executors.launch_code import LaunchCode
    from tokenmill.executors.sites.site import Site


@runtime_checkable
class ChecksMachine(Protocol):
    """An executor that needs programs or libraries on the machine of the driver."""

    def check(self) -> None:
        """Raise a ``TokenmillError`` if a required program or library is missing.

        This is called before anything is written.
        """


@runtime_checkable
class ChecksRuns(Protocol):
    """An executor that knows before a run starts why it would refuse the run's jobs or its folder."""

    def check_run(self, request: RunRequest) -> RunCheck:
        """Return every reason to refuse a run, without writing or submitting anything.

        A run and its dry run both call this. It must cover all that ``launch`` refuses and that is known
        in advance.
        """


@runtime_checkable
class ChecksRequests(Protocol):
    """An executor that knows before a submission which requests are beyond its cluster's limits."""

    def check_requests(self, jobs: Sequence[Job]) -> list[str]:
        """Return a sentence with a fix for each limit that would keep some of the jobs from starting."""


@runtime_checkable
class Scheduler(Protocol):
    """An executor whose cluster has a scheduler that limits resources and can block launches."""

    def bounded(self, resources: Resources) -> Resources:
        """Return the resources, with their growth after failures capped at the cluster's limits."""

    def obstacle(self, launch: Launch) -> Obstacle | None:
        """Return the reason why a launch cannot start, if any, as of the last call of ``live``."""


@runtime_checkable
class PacksWorkers(Protocol):
    """An executor whose limits depend on how many tasks fit on a node."""

    def count_tasks(self, resources: Resources, num_shards: int) -> int:
        """Return the number of tasks for an array's launch. This replaces ``Executor.num_tasks``."""

    def bound_workers(self, resources: Resources) -> Resources:
        """Cap the resources of an array at the cluster's limits. This replaces ``Scheduler.bounded``."""


@runtime_checkable
class ChoosesNodes(Protocol):
    """An executor that can exclude nodes from its launches."""

    def avoid(self, launches: Sequence[Launch], excluded: Sequence[str], cleared: Sequence[str]) -> bool:
        """Apply a change in the excluded nodes to the queued tasks. Return False if a retry is needed."""

    def failed_hosts(self, launch: Launch) -> list[str]:
        """Return the nodes on which the batch scripts of an ended launch are known to have failed."""


@runtime_checkable
class SharesGpus(Protocol):
    """An executor that assigns GPUs to tasks itself, because it has no scheduler."""

    def room(self, job: Job, num_tasks: int) -> int:
        """Return how many of the wanted tasks have free GPUs now. With 0, the job has to wait.

        Raises:
            SubmissionError: there will never be enough GPUs.
        """


@runtime_checkable
class QuotesScripts(Protocol):
    """An executor whose scheduler may allocate, and bill, more than the tasks ask for."""

    def quote(self, script: str, resources: Resources | None) -> list[Quote]:
        """Return the resources that the scheduler would allocate for a batch script.

        ``resources`` is the job's request, or None for the script of a controller.
        """


@dataclass(frozen=True, kw_only=True)
class TaskCeiling:
    """The most memory and time that one task of an array job can get. Unknown limits are infinite."""

    memory_bytes: float = math.inf
    is_memory_fixed: bool = False
    """Whether the user has fixed the memory with a scheduler flag in the site file."""
    seconds: float = math.inf
    time_source: str = ""
    """The origin of the time limit in ``seconds``, for messages, such as "partition cpu"."""
    node_cores: int = 0
    """Number of cores on the task's node, or 0 if unknown."""
    node_tasks: int = 0
    """Number of such tasks that fit on one node, or 0 if unknown."""


class LimitPolicy(Protocol):
    """A policy that keeps a run and its controllers within the scheduler's limits for the user."""

    site_file: Place
    """The location of the site file, to which error messages refer."""
    keeps_slot: bool
    """Whether submissions leave a queue slot free for a controller. Set for a driver that will detach."""
    leaves_rest_to_gate: bool
    """Whether the user's queue is full, so that a detaching driver leaves further submissions to a gate."""
    is_in_the_way: bool
    """Whether this process is a controller that keeps a job waiting, and must hand over to a gate."""

    def choose_cores(self, job: Job) -> int:
        """Return the cores per task for a GPU job whose recipe does not set a number of CPUs."""

    def fit_default_time(self, job: Job) -> Job:
        """Return the job with its default time limit lowered to the longest that the cluster allows.

        This applies to a job whose recipe sets no time limit.
        """

    def find_ceiling(self, job: Job) -> TaskCeiling:
        """Return the most time and memory that a task of an array can get."""

    def should_check_hours(self, jobs: Sequence[Job]) -> bool:
        """Return whether the jobs' compute hours should be estimated and checked against a budget.

        This is the case when a user, rather than a controller, starts jobs whose hours are limited.
        """

    def check_hours(self, uses: Sequence[tuple[Job, str, float]]) -> list[str]:
        """Return a warning for each budget of compute hours that is too small for the run.

        Args:
            uses: each job, its script, and the expected seconds of all its allocations together.
        """

    def find_missing_hours(self, launch: Launch) -> str:
        """Describe the budget of hours that is too small for a pending launch, or return "" if none is."""

    def check_controller(self, kind: str) -> None:
        """Raise ``SubmissionError`` if the cluster's limits prevent a controller from running.

        ``kind`` is the value of ``--controller``. With "process", the driver is not a cluster job, so this
        only warns that no gate can continue the run.
        """

    def choose_controller(self, kind: str, jobs: Sequence[Job]) -> str:
        """Choose the kind of controller, "job" or "gate", that does not keep these jobs from starting."""

    def poll(self, launches: Sequence[Launch], queue: QueueAnswer) -> None:
        """Act on the launches that wait in the queue. The driver calls this each time it polls."""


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
        """Return the cores per task for a job that must run at the same time as its ``partners``."""


@dataclass(frozen=True, kw_only=True)
class AllocatedNode:
    """The GPUs and memory that an allocation holds on one node. ``memory_bytes`` is 0 if unknown."""

    gpus: int
    memory_bytes: int


@runtime_checkable
class MeasuresAllocation(Protocol):
    """An executor that already holds its nodes, so that jobs can be sized to fit those nodes."""

    def measure_allocation(self) -> list[AllocatedNode]:
        """Return the nodes of the allocation, or an empty list if a plan knows of none."""


@dataclass(frozen=True, kw_only=True)
class AllocationTotals:
    """The size of a whole allocation. ``num_cores`` and ``seconds`` are 0 if they are unknown."""

    num_nodes: int
    num_cores: int
    num_gpus: int
    seconds: float
    """The time limit, or the time that is left of it."""


@runtime_checkable
class PlansInAllocation(Protocol):
    """An executor whose jobs share one allocation, which therefore decides a plan's tasks and hours."""

    def sum_allocation(self) -> AllocationTotals | None:
        """Return the size of the allocation, or None if a plan knows of none."""

    def count_fitting_tasks(self, job: Job, wanted: int) -> int:
        """Return how many of an array job's tasks the empty allocation holds, or 0 if that is unknown."""


@runtime_checkable
class CountsNodes(Protocol):
    """An executor that knows before a launch how many nodes a gang job will use."""

    def count_nodes(self, job: Job) -> int:
        """Return the minimum number of nodes on which a gang's ranks will run, or 0 if unknown."""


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
        """Return the number of queued tasks by launch token and reason, or None if currently unknown."""


@runtime_checkable
class KeepsQueueView(Protocol):
    """An executor that caches the scheduler's last answer, so that showing progress needs no new query."""

    last_queue: QueueAnswer


@runtime_checkable
class SpansClusters(Protocol):
    """An executor with several queues, where a job cannot depend on a job in another queue."""

    def can_queue_behind(self, job: Job, parent: Launch) -> bool:
        """Return whether a job can be queued before this launch of its parent has ended."""


@runtime_checkable
class EndsLaunches(Protocol):
    """An executor that can cancel a job's surplus tasks without cancelling the jobs that depend on it."""

    def end_launch(self, launch: Launch) -> None:
        """Let the children of a complete job start, and then cancel the launch's pending tasks.

        Raises:
            SubmissionError: the children still depend on the launch, so its tasks stay.
        """


@runtime_checkable
class RunsControllers(Protocol):
    """An executor that can submit ``tokenmill drive RUN --controller KIND`` as a job."""

    def hand_over(self, run_url: str, kind: str) -> str:
        """Submit the next controller and return its job id, or "" if the run needs no controller."""

    def leave_gate(self, run_url: str) -> str:
        """Queue a gate job to continue a detached run, and return a sentence on what the user can expect."""

    def standby(self, run_url: str, kind: str, job_id: str) -> AbstractContextManager[None]:
        """Return a context that keeps a standby controller queued, to replace job ``job_id`` if it dies."""


class AwaitsDependency(Protocol):
    """A tracker of the jobs and runs that a run waits for through ``--dependency``."""

    is_waiting: bool
    """Whether the last call of ``allows_launch`` has kept a job waiting."""

    def allows_launch(self, run_url: str) -> bool:
        """Return whether the run's dependency is fulfilled, so that jobs may be launched.

        Raises:
            SubmissionError: the dependency can never be fulfilled.
        """


@runtime_checkable
class HasDependencyWatch(Protocol):
    """An executor whose runs can wait for other jobs and runs."""

    dependency_watch: AwaitsDependency


@runtime_checkable
class SharesAllocations(Protocol):
    """An executor that can submit several jobs in one shared allocation."""

    sharing: GroupSubmitter


@runtime_checkable
class FitsLaunches(Protocol):
    """An executor that divides a fixed set of nodes among its launches."""

    def fit(self, launch: Launch) -> Launch:
        """Return the launch reduced to the tasks that fit now. A launch with no tasks has to wait."""


@runtime_checkable
class KeepsProcesses(Protocol):
    """An executor that runs helper processes in addition to the tasks."""

    def end_helpers(self) -> None:
        """Stop the helper processes at the end of a run. A later launch starts them again."""


@runtime_checkable
class RunsInAllocation(Protocol):
    """An executor whose driver runs in the allocation of its tasks, and is suspended together with them."""

    is_inside_allocation: bool


@runtime_checkable
class RequeuesAllocation(Protocol):
    """An executor that can put the scheduler's job in which its driver runs back into the queue."""

    def has_requeued(self) -> bool:
        """Return whether the executor has requeued the driver's job.

        The scheduler then interrupts the driver, and starts it again.
        """


@runtime_checkable
class ReachesQueue(Protocol):
    """An executor that can query and cancel recorded submissions, whichever driver made them."""

    def view_queue(
        self, submissions: Callable[[], Iterable[Submission]], timeout_seconds: float | None = STATUS_SECONDS
    ) -> QueueAnswer:
        """Return the scheduler's view of the given submissions.

        If ``timeout_seconds`` is None, the query may take as long as a submission.
        """

    def share_query(self, answers: Sequence[QueueAnswer], unreadable: tuple[type[Exception], ...]) -> None:
        """Let several ``QueueAnswer`` objects that have not yet queried the scheduler share one query.

        An error of one of the types in ``unreadable`` affects only the answer that caused it.
        """

    def cancel_queued(self, name: str, owner: str) -> None:
        """Cancel the scheduler jobs with this name. Raise ``SubmissionError`` if the scheduler refuses."""

    def query_job_ids(self, scheduler_id: str) -> str:
        """Return the raw job ids of a task, one per line, or "" if the task has left the queue."""

    def list_nodes(self) -> Set[str]:
        """Return the names of the cluster's nodes, or an empty set if they are unknown."""


class Promise(str):
    """A message for the user that also signals that a queued job will continue the run.

    ``leave_gate`` returns this type if the run will finish by itself. It subclasses ``str`` because callers
    of released versions expect a string.
    """

    __slots__ = ()
