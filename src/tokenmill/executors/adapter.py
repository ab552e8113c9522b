"""Uniform access to the optional capabilities of an executor.

An executor may implement any of the protocols in ``capabilities``. The driver and the ``api`` package wrap an
executor in an ``ExecutorAdapter``, which tests for those protocols and supplies a default where one is
missing.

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
from tokenmill.executors.refusals import RunCheck, RunRequest
from tokenmill.executors.waiting.submissions import QueueAnswer
from tokenmill.run_folder.jobs.job import Job, Resources

if TYPE_CHECKING:
    from tokenmill.executors.sites.site import Site


class ExecutorAdapter:
    """A wrapper that exposes an executor's optional capabilities, with defaults for missing ones.

    The methods work for every executor. A property is None if the executor lacks a capability that has no
    sensible default. An adapter is cheap to create, and it caches the protocol checks that every poll needs.
    """

    def __init__(self, executor: Executor) -> None:
        self.executor = executor

    @property
    def site(self) -> "Site | None":
        """The site whose prices, secrets and notification targets apply."""
        return self.executor.site if isinstance(self.executor, capabilities.HasSite) else None

    @cached_property
    def scheduler(self) -> capabilities.Scheduler | None:
        """The executor, if its cluster has a scheduler that limits resources and can block launches."""
        return self.executor if isinstance(self.executor, capabilities.Scheduler) else None

    @cached_property
    def node_chooser(self) -> capabilities.ChoosesNodes | None:
        """The executor, if it can exclude nodes from its launches."""
        return self.executor if isinstance(self.executor, capabilities.ChoosesNodes) else None

    @property
    def node_counter(self) -> capabilities.CountsNodes | None:
        """The executor, if it can predict how many nodes a multi-rank job (a gang) will use."""
        return self.executor if isinstance(self.executor, capabilities.CountsNodes) else None

    @property
    def allocation(self) -> capabilities.PlansInAllocation | None:
        """The executor, if all its jobs share one allocation."""
        return self.executor if isinstance(self.executor, capabilities.PlansInAllocation) else None

    def sum_allocation(self) -> capabilities.AllocationTotals | None:
        """Return the size of the allocation that all jobs share, or None if there is none."""
        return self.allocation.sum_allocation() if self.allocation else None

    @property
    def gpus(self) -> capabilities.SharesGpus | None:
        """The executor, if it assigns GPUs to tasks itself, without a scheduler."""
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
        """The executor, if it can submit the run's driver as a cluster job (a controller)."""
        return self.executor if isinstance(self.executor, capabilities.RunsControllers) else None

    @property
    def launch_ender(self) -> capabilities.EndsLaunches | None:
        """The executor, if it can cancel surplus tasks without cancelling the jobs that depend on them."""
        return self.executor if isinstance(self.executor, capabilities.EndsLaunches) else None

    @property
    def queue_access(self) -> capabilities.ReachesQueue | None:
        """The executor, if it can query and cancel submissions, whichever driver made them."""
        return self.executor if isinstance(self.executor, capabilities.ReachesQueue) else None

    @property
    def sharing(self) -> GroupSubmitter | None:
        """The submitter of allocations that several jobs share."""
        return self.executor.sharing if isinstance(self.executor, capabilities.SharesAllocations) else None

    @cached_property
    def limit_policy(self) -> capabilities.LimitPolicy | None:
        """The policy that keeps the run within the scheduler's limits for this user."""
        return self.executor.limit_policy if isinstance(self.executor, capabilities.HasLimitPolicy) else None

    @cached_property
    def dependency_watch(self) -> capabilities.AwaitsDependency | None:
        """The object that holds launches back until the run's ``--dependency`` is fulfilled."""
        if isinstance(self.executor, capabilities.HasDependencyWatch):
            return self.executor.dependency_watch
        return None

    @property
    def last_queue(self) -> QueueAnswer | None:
        """The scheduler's answer to the last poll."""
        return self._queue_viewer.last_queue if self._queue_viewer else None

    @property
    def is_inside_allocation(self) -> bool:
        """Whether the driver runs in the allocation of its tasks."""
        return isinstance(self.executor, capabilities.RunsInAllocation) and self.executor.is_inside_allocation

    def check(self) -> None:
        """Check that this machine has the programs and libraries that the executor needs, if any."""
        if isinstance(self.executor, capabilities.ChecksMachine):
            self.executor.check()

    def check_run(self, request: RunRequest) -> RunCheck:
        """Return the executor's reasons to refuse a run. By default, it has none."""
        if isinstance(self.executor, capabilities.ChecksRuns):
            return self.executor.check_run(request)
        return RunCheck()

    def has_requeued(self) -> bool:
        """Return whether the executor has requeued the scheduler job in which the driver runs."""
        return isinstance(self.executor, capabilities.RequeuesAllocation) and self.executor.has_requeued()

    def end_helpers(self) -> None:
        """Stop the executor's helper processes, if it has any."""
        if isinstance(self.executor, capabilities.KeepsProcesses):
            self.executor.end_helpers()

    def limits(self) -> list[str]:
        """Return a sentence for each limit on submissions that the executor reports."""
        return self.executor.limits() if isinstance(self.executor, capabilities.DescribesQueue) else []

    def pending(self, launches: Sequence[Launch]) -> Mapping[tuple[str, str], int]:
        """Return the number of queued tasks by launch token and reason, or an empty mapping if unknown."""
        if isinstance(self.executor, capabilities.DescribesQueue):
            return self.executor.pending(launches) or {}
        return {}

    def find_ceiling(self, job: Job) -> capabilities.TaskCeiling:
        """Return the most time and memory that one task of the job can get (unlimited by default)."""
        return self.limit_policy.find_ceiling(job) if self.limit_policy else capabilities.TaskCeiling()

    def choose_cores(self, job: Job, partners: Sequence[Job]) -> int:
        """Return the number of cores for each task of the job, by default the number that it requests.

        ``partners`` are the jobs that must run at the same time as this job.
        """
        if self.limit_policy:
            return self.limit_policy.choose_cores(job)
        if isinstance(self.executor, capabilities.DividesCores):
            return self.executor.choose_cores(job, partners)
        return job.resources.cpus

    def count_tasks(self, resources: Resources, num_shards: int) -> int:
        """Return the number of tasks to launch for an array job with ``num_shards`` shards."""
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
        """Return whether ``job`` can be queued with a dependency on the launch ``parent``.

        An executor with a single queue always allows this.
        """
        return self._cluster_spanner is None or self._cluster_spanner.can_queue_behind(job, parent)

    def fit(self, launch: Launch) -> Launch:
        """Return the launch reduced to the tasks that fit now. By default, all tasks fit."""
        return self.executor.fit(launch) if isinstance(self.executor, capabilities.FitsLaunches) else launch

    @cached_property
    def _queue_viewer(self) -> capabilities.KeepsQueueView | None:
        """The executor, if it keeps the scheduler's answer to the last poll."""
        return self.executor if isinstance(self.executor, capabilities.KeepsQueueView) else None

    @cached_property
    def _cluster_spanner(self) -> capabilities.SpansClusters | None:
        """The executor, if it has several queues whose jobs cannot depend on each other."""
        return self.executor if isinstance(self.executor, capabilities.SpansClusters) else None
