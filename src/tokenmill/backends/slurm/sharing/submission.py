"""Choose the jobs of a run that share one SLURM allocation, and submit that allocation.

Sharing is useful if nodes are allocated whole, if the user may have only few jobs, or if an RL trainer and
its sampler must run at the same time. The driver calls ``SlurmGroups`` through the SLURM executor. It
describes each unfinished job to ``planning.groups``, which forms the *groups*, and then sizes and submits one
SLURM job per group.
"""

import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

from tokenmill import storage
from tokenmill.backends.slurm.cluster.limits import ClusterFacts, allowed_seconds, fitted
from tokenmill.backends.slurm.cluster.quotes import record_quotes
from tokenmill.backends.slurm.cluster.shape import choose_tasks_per_node
from tokenmill.backends.slurm.cluster.surplus import lock_parents
from tokenmill.backends.slurm.commands.client import submit
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.commands.routing import find_route
from tokenmill.backends.slurm.packing.choice import find_rules
from tokenmill.backends.slurm.policy.checks import can_ever_start
from tokenmill.backends.slurm.policy.maintenance import find_min_seconds
from tokenmill.backends.slurm.policy.requests import read_requests
from tokenmill.backends.slurm.policy.run_policy import RunPolicy
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize, PackingRules
from tokenmill.backends.slurm.scripts.request import sets_shape
from tokenmill.backends.slurm.sharing.room import place_tasks
from tokenmill.backends.slurm.sharing.script import GroupRequest
from tokenmill.errors import QueueFullError, SubmissionError
from tokenmill.executors.control.outage import SchedulerOutage
from tokenmill.executors.demands import JobGroup, OpenJob
from tokenmill.executors.launch import START_NOTE, Launch, launches_of, record_intent
from tokenmill.executors.launch_code import LaunchCode
from tokenmill.executors.planning.groups import (
    JobDemand,
    JobPair,
    find_gpu_partners,
    find_trainer,
    group_jobs,
    list_pairs,
)
from tokenmill.executors.sites.billing import Quote
from tokenmill.executors.sites.container import missing_image
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting.job_names import PREFIX_KEY, build_prefix
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.run_folder.ledger import JobFolder

_DRIVER_BYTES = 250_000_000
"""Memory that is added to each node's request for the allocation's own driver."""
_MAX_IDLE_ALLOCATIONS = 2
"""Limit on consecutive shared allocations in which no task starts. Jobs are then submitted one by one."""


class _SharingExecutor(Protocol):
    """The part of ``executor.SlurmExecutor`` that groups use."""

    site: Site
    code: LaunchCode
    limit_policy: RunPolicy

    @property
    def fitted_site(self) -> Site: ...
    @property
    def cluster_name(self) -> str: ...
    def awaited_ids(self, launch: Launch) -> list[str]: ...
    def quote(self, script: str, resources: Resources | None) -> list[Quote]: ...
    def affordable_exclusions(
        self, resources: Resources, excluded: Sequence[str], *, num_needed: int
    ) -> tuple[str, ...]: ...


class SlurmGroups:
    """Groups a run's jobs into shared allocations and submits them. It implements ``GroupSubmitter``.

    ``cluster`` is a function that returns the facts of the current cluster.
    """

    def __init__(self, executor: _SharingExecutor, cluster: Callable[[], ClusterFacts]) -> None:
        self._executor = executor
        self._cluster = cluster

    def _find_limits(self, launch: Launch) -> tuple[PackingRules, float]:
        """Return the packing rules for a launch's nodes, and its longest allowed time limit."""
        site = self._executor.site
        with on_cluster(find_route(launch.asked, site)):
            cluster = self._cluster()
            return find_rules(site, cluster, launch.asked), allowed_seconds(launch.asked, site, cluster)

    def applies(self, launch: Launch, *, is_partner: bool = False) -> bool:
        """Return whether a launch should be considered for a shared allocation.

        ``is_partner`` marks a trainer or sampler. If such jobs were submitted separately, one could hold its
        GPUs idle while the other is queued.
        """
        site = self._executor.site.for_job(launch.asked)
        if site.share_allocations == "never" or not storage.is_local(launch.url):
            return False
        rules, _ = self._find_limits(launch)
        has_few_job_slots = min(rules.max_running, rules.max_queued) < site.max_tasks
        is_useful = site.packing != "never" and (rules.node.is_whole or has_few_job_slots or is_partner)
        if not (is_useful or site.share_allocations == "always"):
            return False
        if obstacle := self._find_obstacle(launch, site, rules.node):
            warn_once(f"jobs will not share an allocation: {obstacle}")
            return False
        # If the container image is missing, submit the job alone, which reports that error.
        return not (site.container and launch.recipe is None and missing_image(site.container))

    def _find_obstacle(self, launch: Launch, site: Site, node: NodeSize) -> str:
        """Return the reason why a launch cannot share an allocation, or an empty string if it can."""
        if not node.cores or (launch.asked.gpus and not node.gpus):
            return f"the nodes' size is not known; write cores_per_node and gpus_per_node in site {site.name}"
        if allocation_url := _find_idle_allocation(launch.folder):
            return (
                f"no task started in the last {_MAX_IDLE_ALLOCATIONS} shared allocations; "
                f"see {allocation_url}"
            )
        return ""

    def group(self, jobs: Mapping[str, OpenJob]) -> list[JobGroup]:
        """Return the groups of jobs that should each share one allocation."""
        partners = find_gpu_partners(open_job.node.job for open_job in jobs.values())
        groups = group_jobs([self._describe(name, jobs, is_partner=name in partners) for name in jobs])
        groups = [group for group in groups if self._is_allowed(group, jobs)]
        for pair in list_pairs(jobs[name].node.job for name in sorted(partners) if jobs[name].launch):
            self._warn_of_idle_gpus(pair, groups, jobs)
        return groups

    def _warn_of_idle_gpus(
        self, pair: JobPair, groups: Sequence[JobGroup], jobs: Mapping[str, OpenJob]
    ) -> None:
        """Warn if a trainer and its sampler share no allocation, or do not fill a multi-node one."""
        group = next((candidate for candidate in groups if pair.sampler.name in candidate.jobs), None)
        if group is None:
            warn_once(
                f"jobs {pair} cannot share an allocation, so one may hold GPUs while the other is queued; "
                f"see docs/reference/scheduling.md, or {pair.describe_fix(0)}"
            )
            return
        request, _ = self._build(group, jobs)
        num_gpus = group.num_nodes * request.node.gpus
        task_counts = zip(group.jobs, group.num_tasks, strict=True)
        num_used = sum(count * jobs[name].node.job.resources.gpus for name, count in task_counts)
        if group.num_nodes > 1 and num_used < num_gpus:
            warn_once(
                f"jobs {pair} use {num_used} of the {num_gpus} GPUs of their allocation; "
                f"to fill it, change jobs.{pair.trainer.name}.resources.tasks or config.rollouts.num_parts"
            )

    def _is_allowed(self, group: JobGroup, jobs: Mapping[str, OpenJob]) -> bool:
        """Return whether the user's limits allow a group, which may need more time or nodes than one job."""
        site = self._executor.site
        resources = jobs[group.jobs[0]].node.job.resources
        request, script = self._build(group, jobs)
        longest_seconds = max(launch.asked.time_seconds for launch in request.launches)
        if longest_seconds > request.site.find_max_seconds(group.num_nodes):
            return False
        with on_cluster(find_route(resources, site)):
            return can_ever_start(read_requests(script, resources, site, self._cluster()))

    def _describe(self, name: str, jobs: Mapping[str, OpenJob], *, is_partner: bool) -> JobDemand:
        """Describe a job's size for the grouping. A job that must run alone gets no size."""
        node, launch, size = jobs[name]
        open_parents = tuple(parent for parent in node.parents if parent in jobs)
        runs_alone = JobDemand(name=name, parents=open_parents)
        if launch is None or not self.applies(launch, is_partner=is_partner):
            return runs_alone

        # Find the job's tasks per node. A gang job with a special layout needs its own SLURM job.
        asked = launch.asked
        rules, max_seconds = self._find_limits(launch)
        capacity = rules.node.count_workers(asked)
        tasks_per_node = capacity
        is_gang = node.job.layout == "gang"
        if is_gang:
            site_fixes_shape = sets_shape(self._executor.site.for_job(asked), has_gpus=asked.gpus > 0)
            has_own_nodes = asked.parts or asked.spare_nodes or asked.max_nodes
            if has_own_nodes or asked.segments > 1 or site_fixes_shape:
                return runs_alone
            tasks_per_node = asked.tasks_per_node or choose_tasks_per_node(
                launch.num_tasks, capacity, asked.node_groups
            )
        if not 0 < tasks_per_node <= capacity or asked.time_seconds > max_seconds:
            return runs_alone

        num_shards_left = max(1, size.num_shards - len(node.folder.done()))
        trainer_name = find_trainer(node.job)
        trainer_launch = jobs[trainer_name].launch if trainer_name in jobs else None
        return replace(
            runs_alone,
            section=f"{'gpu_jobs' if asked.gpus else 'cpu_jobs'} {asked.section}",
            is_gang=is_gang,
            trainer=trainer_name,
            num_beside=self._count_samplers_on_trainer_nodes(launch, trainer_launch) if trainer_launch else 0,
            num_tasks=launch.num_tasks,
            tasks_per_node=tasks_per_node,
            num_shards=num_shards_left,
            work_seconds=size.seconds * num_shards_left / size.num_shards,
            time_seconds=asked.time_seconds,
            max_nodes=rules.max_nodes if is_gang else min(rules.max_nodes, rules.max_nodes_per_job),
        )

    def _count_samplers_on_trainer_nodes(self, sampler: Launch, trainer: Launch) -> int:
        """Return the number of sampler tasks that fit into the spare room on the trainer's nodes."""
        if sampler.asked.section != trainer.asked.section:
            return 0
        rules, _ = self._find_limits(trainer)
        # Place the trainer on imaginary nodes. One node per rank is the most that it can need.
        candidate_nodes = dict.fromkeys(map(str, range(trainer.num_tasks)), rules.node)
        trainer_shares = place_tasks(candidate_nodes, [], trainer.asked, trainer.num_tasks, is_gang=True)
        trainer_nodes = {share.node: rules.node for share in trainer_shares}
        shares = place_tasks(trainer_nodes, trainer_shares, sampler.asked, sampler.num_tasks, is_gang=False)
        return sum(share.num_tasks for share in shares)

    def _build(self, group: JobGroup, jobs: Mapping[str, OpenJob]) -> tuple[GroupRequest, str]:
        """Return a group's SLURM request and its batch script."""
        executor = self._executor
        launches = [launch for name in group.jobs if (launch := jobs[name].launch)]
        first = launches[0]
        rules, max_seconds = self._find_limits(first)
        exclude = executor.affordable_exclusions(first.asked, first.exclude, num_needed=group.num_nodes)
        # All launches of the group get the first launch's token, which becomes the allocation's token.
        first = replace(first, allocation=first.token, exclude=exclude)
        later_launches = [
            replace(launch, token=first.token, allocation=first.token, after=(first,))
            for launch in launches[1:]
        ]
        with on_cluster(find_route(first.asked, executor.site)):
            site = executor.fitted_site.for_job(first.asked)
            fitted_launches = [
                replace(launch, resources=fitted(launch.asked, executor.site, self._cluster()))
                for launch in launches
            ]
        request = GroupRequest(
            launches=[first, *later_launches],
            site=site,
            num_nodes=group.num_nodes,
            node=_size_node(group, fitted_launches, rules.node),
            time_seconds=int(min(group.time_seconds, max_seconds, site.find_max_seconds(group.num_nodes))),
        )
        parent_ids = dict.fromkeys(
            job_id for parent in first.after for job_id in executor.awaited_ids(parent)
        )
        script = request.build_script(list(parent_ids), executor.code.snapshot(first))
        min_seconds = find_min_seconds(first, executor.site, group.shard_seconds)
        with on_cluster(find_route(first.asked, executor.site)):
            return request, executor.limit_policy.shortener.with_minimum(script, min_seconds)

    def preview(self, group: JobGroup, jobs: Mapping[str, OpenJob]) -> tuple[str, float, float]:
        """Return a group's batch script, and its CPU hours and GPU hours at the full time limit."""
        request, script = self._build(group, jobs)
        node_hours = request.num_nodes * request.time_seconds / 3600
        return script, node_hours * request.node.cores, node_hours * request.node.gpus

    def submit(self, group: JobGroup, jobs: Mapping[str, OpenJob]) -> list[Launch]:
        """Submit a group's allocation, and return the launch that represents it in each job's folder.

        Returns an empty list if SLURM refuses the allocation permanently, so that jobs are submitted alone.

        Raises:
            SubmissionError: SLURM refused the allocation temporarily, or the group depends on jobs on another
                cluster and has to wait for them.
        """
        first = next(launch for name in group.jobs if (launch := jobs[name].launch))
        with lock_parents(first):  # a parent that the script names must not be cancelled yet
            return self._submit(group, jobs)

    def _submit(self, group: JobGroup, jobs: Mapping[str, OpenJob]) -> list[Launch]:
        request, script = self._build(group, jobs)
        first = request.launches[0]
        route = find_route(first.asked, self._executor.site)
        if any(find_route(parent, self._executor.site) != route for parent in first.after):
            raise QueueFullError(
                "the jobs will be queued once the jobs that they depend on are complete", where=first.url
            )
        record = storage.dump_json(request.build_record(jobs), indent=1)
        storage.write_atomic(storage.join(request.url, "allocation.json"), record)
        try:
            with on_cluster(route):
                self._cluster().require_answers()
                self._queue(request, script, {"route": route, "shard_seconds": group.shard_seconds})
        except SubmissionError as error:
            if error.tag == "no_answer":  # the job may be queued, which the next poll will show
                return list(request.launches)
            # Nothing was queued, so remove the records of this submission.
            for url in (request.url, *(launch.url for launch in request.launches)):
                shutil.rmtree(storage.local_path(url), ignore_errors=True)
            if isinstance(error, QueueFullError):
                self._executor.limit_policy.note_full_queue()
            if error.tag == "may_pass" or isinstance(error, QueueFullError):
                raise
            warn_once(f"SLURM refused a shared allocation, so its first job is submitted alone: {error.got}")
            return []
        return list(request.launches)

    def _queue(self, request: GroupRequest, script: str, details: Mapping[str, object]) -> None:
        """Record the group's launches, call sbatch, and write the job id into each launch's folder."""
        executor = self._executor
        first = request.launches[0]
        executor.limit_policy.keep_slot(script, first.asked)
        prefix = build_prefix(first.folder.run_url)
        details = {**details, "time_seconds": request.time_seconds, PREFIX_KEY: prefix}
        for launch in request.launches:
            executor.code.record(launch)
            record_intent(launch, "slurm", executor.cluster_name, details)
            storage.write_atomic(storage.join(launch.url, "chunk0.sbatch"), script.encode())
        executor.limit_policy.shortener.record(script, first)
        record_quotes(first.url, executor.quote(script, first.asked))
        path = str(storage.local_path(storage.join(first.url, "chunk0.sbatch")))
        on_silence = SchedulerOutage(first.folder.run_url).note_silence
        job_id = submit(request.name, path, first.folder.job.name, on_silence)
        receipt = storage.dump_json({"job_id": job_id, "num_tasks": 1, "name": request.name})
        for launch in request.launches:
            storage.write_atomic(storage.join(launch.url, "receipt0.json"), receipt)


def _size_node(group: JobGroup, launches: Sequence[Launch], node: NodeSize) -> NodeSize:
    """Return the resources to request on each node.

    This is the whole node if it is billed whole, and otherwise as much as the group's jobs can use.
    """
    if not launches[0].asked.gpus:
        node = replace(node, gpus=0)
    if node.is_whole:
        return node
    # For each job, the number of its tasks on one node, and the resources of each.
    tasks = [(min(launch.num_tasks, node.count_workers(launch.asked)), launch.asked) for launch in launches]

    def combine(amounts: list[int]) -> int:
        return sum(amounts) if group.is_concurrent else max(amounts)

    memory_bytes = combine([count * asked.memory_bytes for count, asked in tasks]) + _DRIVER_BYTES
    return NodeSize(
        cores=min(node.cores, combine([count * max(1, asked.cpus) for count, asked in tasks])),
        memory_bytes=min(node.memory_bytes or memory_bytes, memory_bytes),
        gpus=min(node.gpus, combine([count * asked.gpus for count, asked in tasks])),
    )


def _has_worked(folder: JobFolder, allocation: str) -> bool:
    """Return whether a job is complete or has started an attempt in the given allocation."""
    tokens = [launch.token for launch in launches_of(folder) if launch.allocation == allocation]
    return folder.manifest() is not None or any(map(folder.attempt_files.has_begun, tokens))


def _find_idle_allocation(folder: JobFolder) -> str:
    """Return the folder of a job's last shared allocation if tasks keep failing to start in them.

    This happens, for example, on hosts without Python. Returns an empty string otherwise.
    """
    started = [
        launch for launch in launches_of(folder) if storage.exists(storage.join(launch.url, START_NOTE))
    ]
    if len(started) < _MAX_IDLE_ALLOCATIONS:
        return ""
    for placeholder in started[-_MAX_IDLE_ALLOCATIONS:]:
        url = storage.join(folder.run_url, "allocations", placeholder.token)
        record = storage.read_json(storage.join(url, "allocation.json"))
        first_folder, *other_folders = (JobFolder(row["folder"]) for row in record["jobs"])
        # The first job and the samplers start at once. The other jobs may never have had their turn.
        due_folders = [first_folder, *(other for other in other_folders if find_trainer(other.job))]
        # An allocation that waited for other jobs may have been idle only because those did not finish.
        if record["awaited"] or all(_has_worked(due, placeholder.token) for due in due_folders):
            return ""
    return url
