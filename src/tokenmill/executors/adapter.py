"""Gives any executor the defaults of the optional protocols; no other module tests for them.

>>> from tokenmill.executors.launch import BlockingExecutor
>>> adapter = ExecutorAdapter(BlockingExecutor())
>>> adapter.limits(), adapter.site, adapter.is_inside_allocation
([], None, False)
"""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from tokenmill.executors import capabilities
from tokenmill.executors.demands import GroupSubmitter
from tokenmill.executors.launch import Executor, Launch
from tokenmill.executors.waiting.submissions import QueueAnswer
from tokenmill.run_folder.jobs.job import Job, Resources

if TYPE_CHECKING:
    from tokenmill.executors.sites.site import Site

__all__: list[str] = []


class ExecutorAdapter:
    """The optional side of an executor.

    A method works for every executor. A property is None if the executor lacks a capability for which no
    default can stand in. Making an adapter costs nothing, and it tests only once for what each poll needs.
    """

    def __init__(self, executor: Executor) -> None:
        self.executor = executor

    @property
    def site(self) -> "Site | None":
        """The site whose prices, secrets and notification targets apply."""
        return self.executor.site if isinstance(self.executor, capabilities.HasSite) else None

    @cached_property
    def scheduler(self) -> capabilities.Scheduler | None:
        """The executor, if its cluster has rules of its own."""
        return self.executor if isinstance(self.executor, capabilities.Scheduler) else None

    @cached_property
    def node_chooser(self) -> capabilities.ChoosesNodes | None:
        """The executor, if it can keep tasks away from nodes."""
        return self.executor if isinstance(self.executor, capabilities.ChoosesNodes) else None

    @property
    def node_counter(self) -> capabilities.CountsNodes | None:
        """The executor, if it spreads gangs over nodes."""
        return self.executor if isinstance(self.executor, capabilities.CountsNodes) else None

    @property
    def gpus(self) -> capabilities.SharesGpus | None:
        """The executor, if it hands out GPUs itself."""
        return self.executor if isinstance(self.executor, capabilities.SharesGpus) else None

    @property
    def freezer(self) -> capabilities.FreezesCode | None:
        """The executor, if its tasks import from a snapshot of the code."""
        return self.executor if isinstance(self.executor, capabilities.FreezesCode) else None

    @property
    def request_checker(self) -> capabilities.ChecksRequests | None:
        """The executor, if it knows which requests are beyond its cluster's limits."""
        return self.executor if isinstance(self.executor, capabilities.ChecksRequests) else None

    @property
    def quoter(self) -> capabilities.QuotesScripts | None:
        """The executor, if its scheduler may allocate more than the tasks ask for."""
        return self.executor if isinstance(self.executor, capabilities.QuotesScripts) else None

    @property
    def controllers(self) -> capabilities.RunsControllers | None:
        """The executor, if it can submit a driver as a job."""
        return self.executor if isinstance(self.executor, capabilities.RunsControllers) else None

    @property
    def launch_ender(self) -> capabilities.EndsLaunches | None:
        """The executor, if it can cancel surplus tasks without cancelling the jobs behind them."""
        return self.executor if isinstance(self.executor, capabilities.EndsLaunches) else None

    @property
    def queue_access(self) -> capabilities.ReachesQueue | None:
        """The executor, if it finds the submissions of any driver."""
        return self.executor if isinstance(self.executor, capabilities.ReachesQueue) else None

    @property
    def sharing(self) -> GroupSubmitter | None:
        """The submitter of allocations that several jobs share."""
        return self.executor.sharing if isinstance(self.executor, capabilities.SharesAllocations) else None

    @cached_property
    def limit_policy(self) -> capabilities.LimitPolicy | None:
        """The policy that keeps the run within the user's limits."""
        return self.executor.limit_policy if isinstance(self.executor, capabilities.HasLimitPolicy) else None

    @cached_property
    def dependency_watch(self) -> capabilities.AwaitsDependency | None:
        """The watch that keeps launches back until the run's dependency is fulfilled."""
        if isinstance(self.executor, capabilities.HasDependencyWatch):
            return self.executor.dependency_watch
        return None

    @property
    def last_queue(self) -> QueueAnswer | None:
        """The scheduler's answer to the last poll."""
        return self._viewer.last_queue if self._viewer else None

    @property
    def is_inside_allocation(self) -> bool:
        """Whether the driver runs in the allocation of its tasks."""
        return isinstance(self.executor, capabilities.RunsInAllocation) and self.executor.is_inside_allocation

    def check(self) -> None:
        """As ``ChecksMachine.check``; by default any machine will do."""
        if isinstance(self.executor, capabilities.ChecksMachine):
            self.executor.check()

    def has_requeued(self) -> bool:
        """As ``RequeuesAllocation.has_requeued``; by default an executor never does."""
        return isinstance(self.executor, capabilities.RequeuesAllocation) and self.executor.has_requeued()

    def end_helpers(self) -> None:
        """As ``KeepsProcesses.end_helpers``; by default there are none."""
        if isinstance(self.executor, capabilities.KeepsProcesses):
            self.executor.end_helpers()

    def limits(self) -> list[str]:
        """As ``DescribesQueue.limits``; by default there are none."""
        return self.executor.limits() if isinstance(self.executor, capabilities.DescribesQueue) else []

    def pending(self, launches: Sequence[Launch]) -> Mapping[tuple[str, str], int]:
        """As ``DescribesQueue.pending``; empty if that is unknown."""
        if isinstance(self.executor, capabilities.DescribesQueue):
            return self.executor.pending(launches) or {}
        return {}

    def find_ceiling(self, job: Job) -> capabilities.TaskCeiling:
        """As ``LimitPolicy.find_ceiling``; by default it is infinite."""
        return self.limit_policy.find_ceiling(job) if self.limit_policy else capabilities.TaskCeiling()

    def choose_cores(self, job: Job, partners: Sequence[Job]) -> int:
        """As ``DividesCores.choose_cores``; by default the job keeps its own."""
        if self.limit_policy:
            return self.limit_policy.choose_cores(job)
        if isinstance(self.executor, capabilities.DividesCores):
            return self.executor.choose_cores(job, partners)
        return job.resources.cpus

    def count_tasks(self, resources: Resources, num_shards: int) -> int:
        """As ``PacksWorkers.count_tasks``; by default ``Executor.num_tasks`` decides."""
        if isinstance(self.executor, capabilities.PacksWorkers):
            return self.executor.count_tasks(resources, num_shards)
        return self.executor.num_tasks(resources.tasks_for(num_shards))

    def bound_resources(self, job: Job) -> Resources:
        """Return a job's resources, with their growth after failures capped at the cluster's limits."""
        if self.scheduler is None:
            return job.resources
        if job.layout == "array" and isinstance(self.executor, capabilities.PacksWorkers):
            return self.executor.bound_workers(job.resources)
        return self.scheduler.bounded(job.resources)

    def can_queue_behind(self, job: Job, parent: Launch) -> bool:
        """As ``SpansClusters.can_queue_behind``; by default there is one queue."""
        return self._spanner is None or self._spanner.can_queue_behind(job, parent)

    def fit(self, launch: Launch) -> Launch:
        """As ``FitsLaunches.fit``; by default there is room for all tasks."""
        return self.executor.fit(launch) if isinstance(self.executor, capabilities.FitsLaunches) else launch

    @cached_property
    def _viewer(self) -> capabilities.KeepsQueueView | None:
        return self.executor if isinstance(self.executor, capabilities.KeepsQueueView) else None

    @cached_property
    def _spanner(self) -> capabilities.SpansClusters | None:
        return self.executor if isinstance(self.executor, capabilities.SpansClusters) else None
