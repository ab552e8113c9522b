"""The SLURM executor, which submits a run's jobs with sbatch.

An array job becomes SLURM job arrays of independent tasks. A gang job, such as training, becomes one SLURM
job with many ranks. Nothing is pickled: the batch script runs ``python -m tokenmill.executors.worker`` on the
job's folder.

A *launch* is one start of a job's tasks, identified by a random *token*. It is submitted in one or more
*chunks* of one sbatch call each: an array is split at the cluster's maximum array size, and a long gang job
is split into *segments* that run one after another.

SLURM's answers are treated as hints. Launches are found by the token in the SLURM job name, never by job id
alone, because a restarted slurmctld may forget jobs and reuse their ids.
"""

import contextlib
import logging
import re
import shutil
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import cached_property
from typing import Any

from tokenmill import storage
from tokenmill.backends.slurm import controller, queries
from tokenmill.backends.slurm.admission import check_shared_folder, check_submission
from tokenmill.backends.slurm.cluster import limits, surplus
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.cluster.nodes import find_offers
from tokenmill.backends.slurm.cluster.quotes import quote_script, record_quotes
from tokenmill.backends.slurm.cluster.shape import (
    count_needed_nodes,
    find_listed_nodes,
    find_partitions,
    with_shape,
)
from tokenmill.backends.slurm.commands.client import MAX_JOB_COUNT, cancel_jobs, check_programs, submit
from tokenmill.backends.slurm.commands.clusters import current_cluster, on_cluster
from tokenmill.backends.slurm.commands.history import read_job_ids, was_started
from tokenmill.backends.slurm.commands.queue_access import SlurmQueue
from tokenmill.backends.slurm.commands.queue_view import QueueView
from tokenmill.backends.slurm.commands.queued import controller_nodes, nodes_of_partitions, update_exclusions
from tokenmill.backends.slurm.commands.routing import (
    find_route,
    group_by_route,
    on_its_cluster,
)
from tokenmill.backends.slurm.commands.states import obstacle_of
from tokenmill.backends.slurm.dependency_watch import DependencyWatch
from tokenmill.backends.slurm.packing import choice
from tokenmill.backends.slurm.policy.run_policy import RunPolicy
from tokenmill.backends.slurm.policy.time_limits import check_time_limits, within_time_limit
from tokenmill.backends.slurm.scripts.arithmetic import Packing
from tokenmill.backends.slurm.scripts.container_faults import check_last_start, image_error
from tokenmill.backends.slurm.scripts.mounts import host_view
from tokenmill.backends.slurm.scripts.script import (
    LaunchChunk,
    batch_script,
    chunks_of,
    job_name,
)
from tokenmill.backends.slurm.sharing.submission import SlurmGroups
from tokenmill.errors import QueueFullError, SubmissionError
from tokenmill.executors.activity import unseen_launches
from tokenmill.executors.capabilities import AwaitsDependency
from tokenmill.executors.control.outage import SchedulerOutage
from tokenmill.executors.demands import GroupSubmitter
from tokenmill.executors.launch import SURPLUS_MARK, Launch, Obstacle, record_intent
from tokenmill.executors.launch_code import LaunchCode
from tokenmill.executors.refusals import RunCheck, RunRequest
from tokenmill.executors.sites.billing import Quote
from tokenmill.executors.sites.container import HostView, missing_image, other_form, write_wrapper
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting.job_names import PREFIX_KEY, build_prefix
from tokenmill.executors.waiting.submissions import QueueAnswer, submission_of
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.jobs.job import Job, Resources
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reporting.units import counted

_DEFAULT_ARRAY_SIZE = 1001
"""Default of MaxArraySize, from slurm.conf(5)."""
_log = logging.getLogger("tokenmill.slurm")


class SlurmExecutor(SlurmQueue):
    """Executor that submits tasks as SLURM jobs.

    Args:
        site: the settings for the cluster.
        only_look: whether this is a dry run, which assumes SLURM's defaults if the cluster does not answer.
    """

    name = "slurm"
    queues = True

    def __init__(self, site: Site, *, only_look: bool = False) -> None:
        self.site = site
        self._dry_run = only_look
        self.poll_seconds = site.poll_seconds
        self.settle_seconds = site.settle_seconds
        self._facts: dict[str, ClusterFacts] = defaultdict(ClusterFacts)
        self._deferred: set[str] = set()  # folders of the jobs that did not fit into the queue
        self.last_queue: QueueAnswer = QueueView(list)
        """The queue as of the last call of ``live``."""
        self._mounts: dict[tuple[str, str], HostView] = {}  # by job folder and code snapshot
        self.code = LaunchCode(site)
        self.limit_policy = RunPolicy(site, lambda: self._cluster, lambda: controller.sample_header(self))
        self.sharing: GroupSubmitter = SlurmGroups(self, lambda: self._cluster)
        self.dependency_watch: AwaitsDependency = DependencyWatch(self)
        if container_error := other_form(site.python, site.flags, site.srun_args):
            warn_once(f"site {site.name}: {container_error}")

    def check(self) -> None:
        """Check that SLURM's commands are installed, except in a dry run."""
        if not self._dry_run:
            check_programs()

    @property
    def _cluster(self) -> ClusterFacts:
        """The configuration and limits of the cluster that SLURM commands currently address."""
        return self._facts[current_cluster()]

    @property
    def fitted_site(self) -> Site:
        """The site's settings, adjusted to the flags that its cluster accepts."""
        with on_cluster(find_route(Resources(), self.site)):
            return limits.without_unknown_memory(self.site, self._cluster)

    @property
    @on_its_cluster
    def controller_seconds(self) -> int:
        """Time limit of a controller job, capped at the partition's limit."""
        wanted = Resources(time_seconds=1, max_time_seconds=self.site.controller_seconds)
        return limits.bounded(wanted, self.site.for_controller(), self._cluster).max_time_seconds

    @on_its_cluster
    def bounded(self, resources: Resources) -> Resources:
        """Return the resources, with their growth after failures capped at the cluster's limits."""
        return limits.bounded(resources, self.site, self._cluster)

    def check_run(self, request: RunRequest) -> RunCheck:
        """Return the reasons why the run's jobs cannot be submitted, or would never start."""
        check = check_submission(request, self)
        self._mounts.clear()  # the run adds its secrets and downloads after this check
        return check

    def check_requests(self, jobs: Sequence[Job]) -> list[str]:
        """Return a message for each time limit that would keep some of the jobs from starting."""
        return check_time_limits(jobs, self.site)

    def count_nodes(self, job: Job) -> int:
        """Return the minimum number of nodes that a gang job needs, or 0 if unknown."""
        return self.limit_policy.count_nodes(job)

    def obstacle(self, launch: Launch) -> Obstacle | None:
        """Return the reason why a launch cannot start, if any, as of the last call of ``live``."""
        jobs = self.last_queue.jobs(launch.token) or []
        rows = [(job.state, job.reason, job.partition) for job in jobs]
        return obstacle_of(rows, lambda: was_started(storage.local_path(launch.url)))

    @on_its_cluster
    def hand_over(self, run_url: str, kind: str) -> str:
        """Submit the run's next controller, and return its job id or "" if none is needed."""
        return controller.hand_over(run_url, kind, self)

    @on_its_cluster
    def leave_gate(self, run_url: str) -> str:
        """Queue a gate job that continues a detached run, and return a message for the user."""
        return controller.leave_gate(run_url, self)

    @on_its_cluster
    def queue_outcome_job(self, run_url: str) -> str:
        """Return the id of a job that succeeds when the run is complete, or "" if none can be queued."""
        return controller.queue_outcome_job(run_url, self)

    @contextmanager
    def standby(self, run_url: str, kind: str, job_id: str) -> Iterator[None]:
        """Keep a standby controller queued during the block, to replace job ``job_id`` if it dies."""
        with (
            on_cluster(self.site.for_controller().cluster),
            controller.with_standby(run_url, kind, self, job_id),
        ):
            yield

    @property
    def cluster_name(self) -> str:
        """The cluster's name in SLURM, or an empty string if SLURM does not answer."""
        try:
            return self._cluster.config.get("ClusterName", "")
        except SubmissionError:
            return ""

    @on_its_cluster
    def _fitted(self, launch: Launch) -> Launch:
        """Return the launch with its resources and excluded nodes adjusted to what the cluster offers."""
        job = launch.folder.job
        site = self.site
        cluster = self._cluster
        resources = limits.fitted(launch.asked, site, cluster)
        if job.layout == "gang":
            resources = with_shape(resources, job.name, site, cluster)
            resources = within_time_limit(job, resources, site, cluster)
        num_needed = self._count_nodes(launch, resources) if launch.exclude else 1
        exclude = self.affordable_exclusions(resources, launch.exclude, num_needed=num_needed)
        return replace(launch, resources=resources, exclude=exclude)

    @on_its_cluster
    def _count_nodes(self, launch: Launch, resources: Resources) -> int:
        """Return the number of nodes that one SLURM job of a launch needs."""
        if launch.folder.job.layout == "gang":
            return count_needed_nodes(resources, self.site, self._cluster)
        packing = self.packing(launch)
        return packing.nodes_per_job if packing else 1

    @on_its_cluster
    def affordable_exclusions(
        self, resources: Resources | None, excluded: Sequence[str], *, num_needed: int
    ) -> tuple[str, ...]:
        """Return the nodes in ``excluded`` that a job can avoid and still get ``num_needed`` nodes.

        ``resources`` is None for a controller job.
        """
        if not excluded:
            return ()
        site = self.site if resources else self.site.for_controller()
        resources = resources or Resources()
        nodes = nodes_of_partitions(find_partitions(resources, site, self._cluster))
        # SLURM refuses a job if our exclusions and the user's own lists together leave it too few nodes.
        required_nodes = find_listed_nodes(resources, site, "nodelist")
        unavailable_nodes = find_listed_nodes(resources, site, "exclude")
        if num_needed > 1:
            unavailable_nodes |= controller_nodes()
        excluded = [node for node in excluded if node not in required_nodes]
        return tuple(nodes.affordable(excluded, num_needed, unavailable_nodes))

    def avoid(self, launches: Sequence[Launch], excluded: Sequence[str], cleared: Sequence[str]) -> bool:
        """Update the excluded nodes of queued jobs and controllers. Return False if a retry is needed."""
        # SLURM job name -> number of nodes that the job needs
        needed_nodes: dict[str, int] = {}
        for launch in launches:
            resources = self._fitted(replace(launch, exclude=())).asked
            num_nodes = self._count_nodes(launch, resources)
            for chunk in chunks_of(launch, self.max_array_size):
                needed_nodes[job_name(launch, chunk)] = num_nodes
        for run_url in {launch.folder.run_url for launch in launches}:
            needed_nodes |= dict.fromkeys(controller.controller_names(run_url), 1)

        all_updated = True
        for route in self.site.clusters:  # each cluster ignores the job names that it does not know
            with on_cluster(route):
                all_updated &= update_exclusions(needed_nodes, excluded, cleared, controller_nodes())
        return all_updated

    @on_its_cluster
    def failed_hosts(self, launch: Launch) -> list[str]:
        """Return the nodes on which the launch's batch scripts failed.

        slurmctld remembers a finished job only for ``MinJobAge``.
        """
        return queries.query_failed_hosts(launch, chunks_of(launch, self.max_array_size))

    @cached_property
    def max_array_size(self) -> int:
        """Maximum number of tasks in a job array, or 0 if the cluster does not allow arrays.

        The site's setting takes precedence over the value that the cluster reports.

        Raises:
            SubmissionError: the cluster does not report its limit.
        """
        return self._array_limit[0]

    def limits(self) -> list[str]:
        """Describe the limits on the number of submitted tasks, and where each limit comes from."""
        size, source = self._array_limit
        tasks = f"{counted(self.site.max_tasks, 'task')} per launch of a job"
        note = "" if self.site.worker_limit else " (the default, which packed workers may exceed)"
        return [
            f"at most {tasks}: max_tasks of site {self.site.name}{note}",
            f"at most {counted(size, 'task')} in an array: {source}",
        ]

    @cached_property
    def _array_limit(self) -> tuple[int, str]:
        """The maximum size of a job array, and a description of where that limit comes from."""
        if self.site.max_array_size:
            return self.site.max_array_size, f"max_array_size of site {self.site.name}"
        try:
            return limits.query_array_size(self.site, self._facts)
        except SubmissionError as error:
            if not self._dry_run or self.cluster_name:  # only a dry run away from the cluster assumes
                raise
            return _DEFAULT_ARRAY_SIZE, f"assumed, SLURM's default MaxArraySize ({error.what})"

    def num_tasks(self, wanted: int) -> int:
        """Return the wanted number of tasks, capped at the site's ``max_tasks``."""
        return min(wanted, self.site.max_tasks)

    @on_its_cluster
    def count_tasks(self, resources: Resources, num_shards: int) -> int:
        """Return the number of tasks to launch for an array job with ``num_shards`` shards."""
        return choice.count_tasks(self.site, self._cluster, resources, num_shards)

    @on_its_cluster
    def bound_workers(self, resources: Resources) -> Resources:
        """Cap the resources of an array job's workers at the cluster's limits."""
        return choice.bound_workers(self.site, self._cluster, resources)

    @on_its_cluster
    def packing(self, launch: Launch) -> Packing | None:
        """Return how a launch's workers are packed into SLURM jobs, or None for one job per worker."""
        return choice.choose_packing(launch, self.site, self._cluster)

    def free_slots(self) -> int:
        """Return the site's ``max_tasks``, since SLURM queues the tasks that cannot start yet."""
        return self.site.max_tasks

    def scripts(self, launch: Launch) -> list[tuple[LaunchChunk, str]]:
        """Return each chunk of a launch together with its batch script."""
        chunks = chunks_of(launch, self.max_array_size, self.packing(launch))
        return [(chunk, self.script(launch, chunk)) for chunk in chunks]

    @on_its_cluster
    def script(self, launch: Launch, chunk: LaunchChunk, previous: str = "") -> str:
        """Return the batch script of one chunk of a launch.

        ``previous`` is the job id of the preceding segment of a gang job. If it is needed but empty, as in a
        dry run, the script has a placeholder instead.
        """
        parent_ids = [job_id for parent in launch.after for job_id in self.awaited_ids(parent)]
        if chunk.segment and not previous:
            previous = f"ID_OF_{job_name(launch, replace(chunk, number=chunk.number - 1))}"
        view = self._view(launch)
        snapshot = self.code.snapshot(launch)
        chunk = choice.with_pool(chunk, launch.asked, self.site, self._cluster)
        fitted = self._fitted(launch)
        chunk = replace(chunk, offers=find_offers(self.site, self._cluster, fitted.asked))
        script = batch_script(fitted, chunk, self.fitted_site, parent_ids, previous, view, snapshot)
        return self.limit_policy.shortener.shorten(script, launch, chunk)

    def _view(self, launch: Launch) -> HostView | None:
        """Return the mounts of the site's container, or None if there is no container.

        The result is cached per job, because finding the mounts lists the job's inputs.
        """
        site = self.site.for_job(launch.asked)
        if site.container is None:
            return None
        snapshot = self.code.snapshot(launch)
        key = (launch.folder.url, snapshot)
        if key not in self._mounts:
            run_url = launch.folder.run_url
            self._mounts[key] = host_view(site.container, site, run_url, launch.recipe, snapshot)
        return self._mounts[key]

    def _prepare_container(self, launch: Launch) -> None:
        """Check the job's container image and its last start, and write the script that starts it.

        Does nothing if the job runs without a container.
        """
        container = self.site.for_job(launch.asked).container
        if not container:
            return
        view = self._view(launch)
        if not view:
            return
        if missing_image(container):
            raise image_error(container, self.site)
        check_last_start(launch.folder, self.site)
        write_wrapper(container, view)

    def preview(self, launch: Launch) -> list[str]:
        """Return the batch scripts that would be submitted, apart from job ids that are not known yet."""
        return [script for _, script in self.scripts(launch)]

    @on_its_cluster
    def quote(self, script: str, resources: Resources | None) -> list[Quote]:
        """Return the resources that SLURM would allocate for a batch script."""
        return quote_script(script, resources, self.site, self._cluster)

    @on_its_cluster
    def launch(self, launch: Launch) -> None:
        """Submit a launch, or as many of its tasks as the queue accepts.

        A partial array is fine, because any task can process any shard. A job that waits for parent jobs is
        instead queued whole or deferred until they have left the queue, unless a partner job needs it.

        Raises:
            QueueFullError: no part of the launch could be queued for now.
            SubmissionError: SLURM refused the job, or the container cannot start. Chunks that were already
                submitted are cancelled.
        """
        check_folder(launch.folder)
        self._prepare_container(launch)
        if self.limit_policy.can_defer(launch) and launch.folder.url in self._deferred:
            raise QueueFullError(
                "the job will be queued once the jobs that it depends on are complete",
                where=launch.folder.url,
            )
        packing = self.packing(launch)
        self._cluster.require_answers()
        if packing is None and launch.folder.job.layout == "array":  # num_tasks may have assumed packing
            launch = replace(launch, num_tasks=self.num_tasks(launch.num_tasks))

        # Record the launch before calling sbatch, so that its SLURM jobs can be found even after a crash.
        self.code.record(launch)
        details: dict[str, Any] = {
            "route": current_cluster(),
            PREFIX_KEY: build_prefix(launch.folder.run_url),
        }
        if packing:
            details["packing"] = asdict(packing)
        record_intent(self._fitted(launch), SlurmExecutor.name, self.cluster_name, details)
        if launch.folder.job.layout == "array" and self._may_have_surplus(launch):
            storage.write_atomic(storage.join(launch.url, SURPLUS_MARK), b"", durable=False)
        self._submit_chunks(launch, chunks_of(launch, self.max_array_size, packing))
        if has_manifest(launch.folder.url):
            # The job completed during the submission, so its last task could not cancel the newest chunk.
            with contextlib.suppress(SubmissionError):  # the driver's next poll reports the error
                self.end_launch(launch)

    def _may_have_surplus(self, launch: Launch) -> bool:
        """Return whether the launch's SLURM jobs may linger or fail after the job is complete.

        Such surplus tasks would delay or cancel the dependent jobs. Even a single task can do so: since SLURM
        24.05, a task that ends within its grace time counts as preempted, whatever its exit code.
        """
        job = launch.folder.job
        if job.layout == "gang":
            return job.resources.segments > 1
        if launch.num_tasks > 1:
            return True
        partition_names = find_partitions(launch.asked, self.site, self._cluster).split(",")
        preempt_modes = [
            self._cluster.partitions.get(name, {}).get("PreemptMode", "") for name in partition_names
        ]
        return any(re.search("CANCEL|REQUEUE", mode) for mode in preempt_modes)

    def _submit_chunks(self, launch: Launch, chunks: Sequence[LaunchChunk]) -> None:
        """Submit the chunks in order, until the queue is full or the first tasks have completed the job."""
        last_job_id = ""  # empty until a chunk has been queued
        for chunk in chunks:
            if last_job_id and has_manifest(launch.folder.url):
                return
            try:
                last_job_id = self._submit(launch, chunk, last_job_id if chunk.segment else "")
            except SubmissionError as error:
                is_temporary = error.tag == "may_pass" or isinstance(error, QueueFullError)
                # Keep the chunks that are already queued, unless the whole launch can wait for its parents.
                if is_temporary and last_job_id and not self.limit_policy.can_defer(launch):
                    return
                if is_temporary:
                    self._withdraw(launch, error)
                    raise
                self.cancel([launch])
                if launch.after and "dependency" in error.got.lower():
                    # A parent job has ended or was purged since the last poll. The next poll decides.
                    _log.warning("job %s could not be queued yet: %s", launch.folder.job.name, error.got)
                    return
                raise

    def _withdraw(self, launch: Launch, error: SubmissionError) -> None:
        """Undo a launch that SLURM refused temporarily, so that it does not count as a failed launch."""
        if isinstance(error, QueueFullError):
            self._deferred.add(launch.folder.url)
            self.limit_policy.note_full_queue()
        if self.job_ids(launch):
            self.cancel([launch])
        else:
            shutil.rmtree(storage.local_path(launch.url))

    def _submit(self, launch: Launch, chunk: LaunchChunk, previous: str) -> str:
        """Submit a chunk, and record and return its job id.

        If the queue is full, an array chunk is retried with fewer and fewer tasks.
        """
        job = launch.folder.job
        name = job_name(launch, chunk)
        path = str(storage.local_path(storage.join(launch.url, f"chunk{chunk.number}.sbatch")))
        try:
            with surplus.lock_parents(launch):  # a parent that the script names must not be cancelled yet
                script = self.script(launch, chunk, previous)
                storage.write_atomic(path, script.encode())
                if chunk.number == 0:  # all chunks request the same resources per SLURM job
                    record_quotes(launch.url, self.quote(script, launch.asked))
                    self.limit_policy.shortener.record(script, launch)
                self.limit_policy.keep_slots(script, launch, chunk)
                job_id = submit(name, path, job.name, SchedulerOutage(launch.folder.run_url).note_silence)
        except QueueFullError as error:
            warn_once(f"job {job.name} gets fewer tasks, or waits for room in the queue: {error.got}")
            if job.layout == "gang" or chunk.num_tasks == 1 or self.limit_policy.can_defer(launch):
                raise
            divisor = 16 if error.got == MAX_JOB_COUNT else 2  # a MaxJobCount refusal takes a minute
            return self._submit(
                launch, replace(chunk, num_tasks=max(1, chunk.num_tasks // divisor)), previous
            )
        receipt = {"job_id": job_id, "num_tasks": chunk.num_tasks, "name": name}
        storage.write_atomic(
            storage.join(launch.url, f"receipt{chunk.number}.json"), storage.dump_json(receipt)
        )
        return job_id

    def can_queue_behind(self, job: Job, parent: Launch) -> bool:
        """Return whether a job can be queued behind a parent's launch, which needs the same cluster."""
        return find_route(job, self.site) == find_route(parent, self.site)

    def awaited_ids(self, launch: Launch) -> list[str]:
        """Return the SLURM job ids that must succeed before a dependent job may start.

        For a gang job, this is only the last segment.
        """
        if has_manifest(launch.folder.url):  # complete: afterok would fail on its cancelled surplus tasks
            return []
        ids = self.job_ids(launch)
        return ids[-1:] if launch.folder.job.layout == "gang" else ids

    def job_ids(self, launch: Launch) -> list[str]:
        """Return the SLURM job ids of the launch's chunks that have been submitted."""
        return read_job_ids(launch)

    def live(self, launches: Sequence[Launch]) -> set[str] | None:
        """Return the tokens of the launches still in the queue, or None if ``squeue`` does not answer."""
        if not launches:
            return set()
        submissions = [submission_of(launch.folder, launch.token) for launch in launches]
        queue = QueueView(lambda: submissions, None, lambda: self._cluster.config)
        self.last_queue = queue
        if queue.listed is None:
            return None
        listed_tokens = {launch.token for launch in launches if launch.token in queue.listed}
        # A launch also counts as live if it may be in a queue that this user cannot see.
        return listed_tokens | unseen_launches(launches, queue)

    @on_its_cluster
    def tasks_left(self, launch: Launch) -> set[int] | None:
        """Return the indices of the launch's array tasks that are still in the queue.

        Returns None for a gang job, or if ``squeue`` does not answer.
        """
        return queries.query_tasks_left(launch, chunks_of(launch, self.max_array_size))

    def pending(self, launches: Sequence[Launch]) -> dict[tuple[str, str], int] | None:
        """Count the pending tasks by launch token and SLURM reason.

        Returns None if ``squeue`` does not answer.
        """
        return queries.query_pending(launches)

    @on_its_cluster
    def ends(self, launch: Launch) -> dict[str, str]:
        """Return the failure class of each failed SLURM job of a launch, by job id.

        The classes come from ``sacct`` and from a gang job's logs.
        """
        return queries.query_ends(launch)

    @on_its_cluster
    def end_launch(self, launch: Launch) -> None:
        """Release the dependents of a complete job, and then cancel the launch's pending tasks."""
        if self._may_have_surplus(launch):
            surplus.end_launch(launch, self.last_queue.submissions.values())

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Do nothing: running tasks poll by themselves."""

    def cancel(self, launches: Sequence[Launch]) -> None:
        """Cancel the launches' SLURM jobs by name. The name includes the token, so no other job matches."""
        for route, group in group_by_route(launches, self.site).items():
            chunks = [(launch, chunk) for launch in group for chunk in chunks_of(launch, self.max_array_size)]
            with on_cluster(route):
                cancel_jobs([job_name(launch, chunk) for launch, chunk in chunks])


def check_folder(folder: JobFolder) -> None:
    """Raise ``ConfigError`` unless the folder is on a file system, as scripts and logs require."""
    check_shared_folder(folder.url, SlurmExecutor.name)
