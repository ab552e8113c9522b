"""The executor that runs tasks as srun steps of the SLURM allocation that the driver is in.

It serves ``--executor allocation``, and the shared allocations that the SLURM executor submits.

No scheduler queues the work here, so the executor divides the nodes itself. For each launch (one start of a
job's tasks), the driver first calls ``fit``, which picks a *share* of each node's free cores, memory and GPUs
or makes the job wait. ``launch`` then starts steps on those shares. An RL trainer and its samplers are
*partners*: they must run at the same time, so each leaves room for the other.
"""

import bisect
import contextlib
import logging
import math
import shlex
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import NoReturn

from tokenmill import storage
from tokenmill.backends.slurm.admission import check_shared_folder
from tokenmill.backends.slurm.allocation.admission import check_files, list_simultaneous_jobs
from tokenmill.backends.slurm.allocation.held import HeldAllocation
from tokenmill.backends.slurm.allocation.requeue import Requeuer
from tokenmill.backends.slurm.allocation.steps import LaunchSteps, cancel_orphans, list_site_flags
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.commands.client import check_programs
from tokenmill.backends.slurm.header.mistakes import check_meaning
from tokenmill.backends.slurm.header.planned import PlannedAllocation
from tokenmill.backends.slurm.header.reading import read_header
from tokenmill.backends.slurm.header.request import read_request
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.backends.slurm.sharing.room import NodeShare, place_tasks
from tokenmill.backends.slurm.supervisor.allocation import MAX_VNI_STEPS, takes_vni
from tokenmill.backends.slurm.supervisor.host_watch import HostWatch
from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError, JobError, SubmissionError
from tokenmill.executors.capabilities import AllocatedNode, AllocationTotals
from tokenmill.executors.control.postmortem import next_resources
from tokenmill.executors.launch import Launch, record_intent
from tokenmill.executors.machine_gpus import CORES_PER_GPU
from tokenmill.executors.nodes.exclusions import excluded_nodes
from tokenmill.executors.planning.groups import find_trainer
from tokenmill.executors.refusals import RunCheck, RunRequest
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.evidence.failures import GROWTH
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.reporting import units

_MIN_WIDTH_SHARE = 0.75
"""An array job waits for other arrays until it can start this fraction of its possible tasks.

Waiting pays off because a launch cannot gain tasks later.
"""
_GRACE_SECONDS = 20.0
"""Time that cancelled tasks get to save. It is shorter than the wait of ``tokenmill cancel``."""
_NO_LIMIT_SECONDS = 365 * 86_400
"""The time limit that a launch gets if the allocation has none, or a longer one."""
_NO_LIMIT_COUNT = 4096
"""More cores or GPUs than any node has."""
_NO_SITE = Site(name="none")
_log = logging.getLogger("tokenmill.driver")


class AllocationExecutor:
    """Executor that runs tasks as srun steps of the driver's SLURM allocation.

    Args:
        site: provides the setup commands, the container, and the warning time before the time limit.
        only_look: whether this is a dry run, which starts nothing and so needs no allocation.
        requeue: whether to requeue the SLURM job if its time runs out after it has made progress.
        batch_script: the script for whose allocation a dry run plans, if it runs outside of any.
        sbatch_args: the arguments that sbatch would get before that script.
    """

    name = "allocation"
    queues = False
    is_inside_allocation = True

    def __init__(
        self,
        site: Site = _NO_SITE,
        *,
        only_look: bool = False,
        requeue: bool = False,
        batch_script: str = "",
        sbatch_args: str = "",
    ) -> None:
        self.site = site
        self.poll_seconds = min(1.0, site.poll_seconds)
        self.settle_seconds = site.settle_seconds
        self._is_dry_run = only_look
        self._requeues = requeue
        self._batch_script = batch_script
        self._sbatch_args = sbatch_args
        self._created = time.time()
        self._running: dict[str, LaunchSteps] = {}
        self._ends: dict[str, str] = {}  # the failure class of each ended launch, by token
        self._suspects_nodes = False  # set when a step fails, so that the next fit() checks the nodes
        self._fitted: list[NodeShare] = []  # chosen by fit() for the next launch()
        self._gang_grace_seconds = _GRACE_SECONDS
        self._host_watch = HostWatch(variable("SLURMD_NODENAME"), site.poll_seconds)

    @cached_property
    def held(self) -> HeldAllocation:
        """The allocation that this process runs in, queried from SLURM on first use."""
        return HeldAllocation(self.site)

    @cached_property
    def _requeuer(self) -> Requeuer | None:
        return Requeuer(self.held, self._created) if self._requeues and not self._is_dry_run else None

    @property
    def _is_outside(self) -> bool:
        """Whether this is a dry run outside of any allocation that the real run could have."""
        if not self._is_dry_run:
            return False
        if not variable("SLURM_JOB_ID"):
            return True
        # Under `bash SCRIPT --dry-run`, an srun in the script gets an allocation without the #SBATCH lines.
        is_batch_or_terminal = variable("ENVIRONMENT") == "BATCH" or variable("SLURM_PTY_PORT")
        return bool(self._batch_script and variable("SLURM_STEP_ID") and not is_batch_or_terminal)

    @cached_property
    def _planned(self) -> PlannedAllocation | None:
        """The allocation that the batch script would get, if a dry run has no real one."""
        if self._is_outside and self._batch_script:
            return PlannedAllocation(self._batch_script, self._sbatch_args, self.site)
        return None

    @property
    def _nodes(self) -> Mapping[str, NodeSize]:
        """The nodes on which tasks are placed. An unknown size of a planned node limits nothing."""
        if self._planned is None:
            return {} if self._is_outside else self.held.nodes
        unknown_gpus = _NO_LIMIT_COUNT if self._planned.has_unknown_gpus else 0
        return {
            name: replace(size, cores=size.cores or _NO_LIMIT_COUNT, gpus=size.gpus or unknown_gpus)
            for name, size in self._planned.nodes.items()
        }

    def has_requeued(self) -> bool:
        """Return whether this executor has asked SLURM to requeue the driver's job."""
        return bool(self._requeuer and self._requeuer.has_asked)

    def check(self) -> None:
        """Check that this process is in a usable allocation, and warn of settings that hinder a requeue."""
        if not self._is_dry_run:
            _log.info("SLURM job %s has %s", self.held.job_id, self._describe_nodes())
            check_programs(["srun", "scancel"])
        _ = self._planned  # a mistake in the #SBATCH lines would mislead all later checks
        if self._requeuer:
            self._requeuer.warn_of_settings()

    def measure_allocation(self) -> list[AllocatedNode]:
        """Return the GPUs and memory of each node, or an empty list if a dry run knows of no allocation."""
        nodes = self._planned.nodes if self._planned else self._nodes
        return [AllocatedNode(gpus=size.gpus, memory_bytes=size.memory_bytes) for size in nodes.values()]

    def sum_allocation(self) -> AllocationTotals | None:
        """Return the size of the allocation, or None if a dry run knows of none."""
        nodes = self._planned.nodes if self._planned else self._nodes
        if not nodes:
            return None
        seconds = self._planned.request.seconds if self._planned else self.held.seconds_left
        return AllocationTotals(
            num_nodes=len(nodes),
            num_cores=sum(size.cores for size in nodes.values()),
            num_gpus=sum(size.gpus for size in nodes.values()),
            seconds=seconds if seconds < math.inf else 0.0,
        )

    def count_fitting_tasks(self, job: Job, wanted: int) -> int:
        """Return how many of an array job's tasks the empty allocation holds, or 0 if that is unknown."""
        return _count_tasks(self._place(job, wanted, [], []))

    def check_run(self, request: RunRequest) -> RunCheck:
        """Return the reasons why the run cannot work in this allocation, or in that of the batch script."""
        check = RunCheck()
        if self._planned:
            self._planned.check(check)
            if not self._requeues and self._planned.request.seconds < math.inf:
                check.max_seconds = self._planned.request.seconds
        elif self._is_outside:
            check.is_remote = not ClusterFacts().partitions
            check.unchecked.append(
                "this dry run is in no allocation and has read no #SBATCH lines, so the jobs were not "
                'compared with the nodes; in a batch script, add --batch-script "$0"'
            )
        elif self._is_dry_run and self._batch_script:
            check.notes.append("the plan is for the allocation that it runs in, not for the #SBATCH lines")
        if self._is_dry_run and self._batch_script:
            self._check_meaning(check)
        check_files(request, self.site, check)
        with check.collecting():
            for jobs in list_simultaneous_jobs(request, self):
                with check.collecting(jobs[0].name):
                    self._check_size(jobs)
                    check.warnings += self._predict_idle_nodes(jobs[0], request)
        return check

    def _predict_idle_nodes(self, job: Job, request: RunRequest) -> list[str]:
        """Return a dry run's warnings about the nodes that a run's only main gang would leave idle."""
        if not (self._is_dry_run and self._nodes and _is_only_main_gang(job, request.jobs)):
            return []
        return list(self._describe_idle_nodes(job, self._place(job, 1, [], [])))

    def _check_meaning(self, check: RunCheck) -> None:
        """Add the mistakes in the batch script that sbatch would accept."""
        with check.collecting():
            header = self._planned.header if self._planned else read_header(self._batch_script)
            request = self._planned.request if self._planned else read_request(header)
            notice_seconds = self.site.signal_seconds
            check_meaning(header, request, check, requeues=self._requeues, notice_seconds=notice_seconds)

    def num_tasks(self, wanted: int) -> int:
        """Return the wanted number of tasks, capped at the site's worker limit if it has one.

        ``fit`` later reduces the number to what the nodes can hold.
        """
        return min(wanted, self.site.worker_limit or wanted)

    def free_slots(self) -> int:
        """Return the site's ``max_tasks`` regardless of load, since ``fit`` decides which job waits."""
        return self.site.max_tasks

    def choose_cores(self, job: Job, partners: Sequence[Job]) -> int:
        """Return the number of cores for one task of a GPU job.

        Each GPU gets ``CORES_PER_GPU`` cores, or its share of the node's cores if that is less. Cores that
        the job's partners need are set aside first.
        """
        cores_per_gpu = CORES_PER_GPU
        node_sizes = list(self._nodes.values())
        for size in set(node_sizes):
            if size.gpus:
                reserved_cores = sum(
                    _count_reserved_cores(partner, size.cores // size.gpus, node_sizes)
                    for partner in partners
                )
                cores_per_gpu = min(cores_per_gpu, (size.cores - reserved_cores) // size.gpus)
        return max(1, cores_per_gpu * job.resources.gpus)

    def count_nodes(self, job: Job) -> int:
        """Return the number of nodes that a gang job needs, or 0 if unknown.

        If the allocation cannot be queried, as when planning outside of one, the number is estimated from the
        site's GPUs per node.
        """
        with contextlib.suppress(ConfigError, SubmissionError):  # a real run reports these errors later
            if self._nodes:
                return len(self._place(job, 1, [], []))
        asked = job.resources
        gpus_per_node = self.site.for_job(asked).gpus_per_node
        if not gpus_per_node:
            return 0
        return math.ceil(max(1, asked.tasks) * asked.gpus / gpus_per_node)

    def fit(self, launch: Launch) -> Launch:
        """Reduce a launch to the tasks that fit on the nodes now. With no tasks, the job has to wait.

        Raises:
            JobError: the allocation is ending, and all tasks have stopped.
            SubmissionError: the job is too large for the allocation.
        """
        check_shared_folder(launch.folder.url, self.name)
        self.held.refresh(at_once=self._suspects_nodes)  # no step can start on a node that the job has lost
        if self._suspects_nodes:
            self._suspects_nodes = False
            self.held.drop_dead_nodes(launch.folder.run_url)
        cannot_start = self.held.is_ending or self._has_lost_needed_nodes(launch)
        if cannot_start and not self._running:
            self._end_allocation(launch.folder.run_url)
        self._fitted = []
        if not cannot_start:
            launch = self._cap_growth(launch)
            self._fitted = self._choose_shares(launch)
        seconds = int(max(1, min(self.held.seconds_left, _NO_LIMIT_SECONDS)))
        resources = replace(launch.asked, time_seconds=seconds)
        return replace(launch, num_tasks=_count_tasks(self._fitted), resources=resources)

    def _has_lost_needed_nodes(self, launch: Launch) -> bool:
        """Return whether failed nodes have left too few for a job, so that a requeue would help."""
        if not (self._requeuer and self.held.has_lost_nodes):
            return False
        return not self._place(launch.folder.job, 1, [], [])

    def _end_allocation(self, run_url: str) -> NoReturn:
        """Requeue the SLURM job, which ends this process, or raise JobError if it is not requeued."""
        got = "the tasks have stopped, and what they have saved is kept"
        fix = f"in the next allocation: tokenmill resume {shlex.quote(run_url)}"
        if self._requeuer:
            refusal = self._requeuer.requeue()
            got = f"{refusal.reason}; {got}"
            fix = f"{refusal.fix}; then, {fix}" if refusal.fix else fix
        raise JobError(
            "the allocation ends before the run is complete",
            where=f"SLURM job {self.held.job_id}",
            got=got,
            fix=fix,
            tag="may_pass",
        )

    def _cap_growth(self, launch: Launch) -> Launch:
        """Cap a memory request that has grown after failures at the most that the nodes can hold.

        The request stays too large, and so is refused later, if the job has already run out of memory at the
        cap.
        """
        folder = launch.folder
        declared = folder.job.resources
        grown_sizes = range(declared.memory_bytes + 1, launch.asked.memory_bytes + 1)
        partners = self._find_partners(launch) if grown_sizes else []

        def is_too_large(size: int) -> bool:
            job = replace(folder.job, resources=replace(launch.asked, memory_bytes=size))
            try:
                self._check_size([job, *partners])
            except SubmissionError:
                return True
            return False

        if not grown_sizes or not is_too_large(grown_sizes[-1]):
            return launch
        # Binary search for the largest memory size that still fits.
        cap_bytes = declared.memory_bytes + bisect.bisect_left(grown_sizes, True, key=is_too_large)
        all_shards = set(range(folder.num_shards() or 0))
        remaining_shards = sorted(all_shards - folder.done() - folder.quarantined().keys())
        uncapped = next_resources(folder, remaining_shards, replace(declared, max_memory_bytes=sys.maxsize))
        # Memory grows by the factor GROWTH after an OOM, so such a request means an OOM at or above the cap.
        if uncapped.memory_bytes >= int(GROWTH * cap_bytes):
            return launch
        return replace(launch, resources=replace(launch.asked, memory_bytes=cap_bytes))

    def _choose_shares(self, launch: Launch) -> list[NodeShare]:
        """Choose the node shares for a launch, or return an empty list if the job should wait."""
        job = replace(launch.folder.job, resources=launch.asked)
        run_url = launch.folder.run_url
        partners = self._find_partners(launch)
        self._check_size([job, *partners])
        excluded = excluded_nodes(run_url)
        if not self._place(job, launch.num_tasks, [], excluded):  # a suspect node is better than none
            excluded = []
        running = list(self._running.values())
        taken = [share for steps in running for share in steps.shares]
        is_sampler = bool(find_trainer(job))
        if is_sampler and partners and not any(steps.job.name == partners[0].name for steps in running):
            # The sampler's trainer is not running yet. Leave room for it, or the sampler would never end.
            trainer_shares = self._place(partners[0], 0, taken, excluded)
            if not trainer_shares:
                return []
            taken += trainer_shares
        shares = self._place(job, launch.num_tasks, taken, excluded)
        # Start a trainer only if a sampler can run too. Otherwise a sweep's trainers could fill all nodes.
        if job.layout == "gang" and partners:
            has_sampler = any(find_trainer(steps.job) == job.name for steps in running)
            return shares if has_sampler or self._place(partners[0], 1, taken + shares, []) else []
        # Running arrays other than samplers end by themselves. Wait if that would allow many more tasks.
        ending_arrays = [
            steps for steps in running if steps.job.layout == "array" and not find_trainer(steps.job)
        ]
        temporary_ids = {id(share) for steps in ending_arrays for share in steps.shares}
        lasting_shares = [share for share in taken if id(share) not in temporary_ids]
        shares_after_waiting = self._place(job, launch.num_tasks, lasting_shares, excluded)
        min_share = 1.0 if job.resources.max_nodes else _MIN_WIDTH_SHARE  # a training outlasts any array
        return shares if _count_tasks(shares) >= min_share * _count_tasks(shares_after_waiting) else []

    def _find_partners(self, launch: Launch) -> list[Job]:
        """Return the unfinished partner jobs: a sampler's trainer, or a trainer's samplers."""
        job = launch.folder.job
        if job.layout == "array" and not find_trainer(job):
            return []
        return [
            folder.job
            for name, folder in folders_of(launch.folder.run_url).items()
            if (name == find_trainer(job) or find_trainer(folder.job) == job.name) and not folder.manifest()
        ]

    def _place(
        self, job: Job, num_tasks: int, taken: Sequence[NodeShare], excluded: Sequence[str]
    ) -> list[NodeShare]:
        """Assign a job's tasks to the nodes' resources that the ``taken`` shares leave free.

        An array job gets as many of ``num_tasks`` as fit. A gang job ignores ``num_tasks``, and gets all of
        its ranks or none, or with a range of nodes the most that fit. Returns an empty list if nothing fits.
        """
        nodes = {name: size for name, size in self._nodes.items() if name not in excluded}
        is_gang = job.layout == "gang"
        count = max(1, job.resources.tasks) if is_gang else num_tasks
        shares = place_tasks(nodes, taken, job.resources, count, is_gang=is_gang)
        flags = list_site_flags(job, self.site.for_job(job.resources))
        if not takes_vni(len(shares), flags):
            return shares
        # On Slingshot, a node can run only a few steps that have a virtual network (VNI). Place the tasks
        # again on the nodes that are below that limit.
        num_vni_steps = Counter(share.node for share in taken if share.has_vni)
        nodes = {name: size for name, size in nodes.items() if num_vni_steps[name] < MAX_VNI_STEPS}
        if shares_below_limit := place_tasks(nodes, taken, job.resources, count, is_gang=is_gang):
            has_vni = takes_vni(len(shares_below_limit), flags)
            return [replace(share, has_vni=has_vni) for share in shares_below_limit]
        # A single-node step may need no network. A sampler must settle for one node, because its trainer
        # waits for it and will not free a VNI.
        return [] if is_gang or takes_vni(1, flags) else shares[:1]

    def _check_size(self, jobs: Sequence[Job]) -> None:
        """Raise SubmissionError unless these jobs fit into the empty allocation at the same time."""
        taken: list[NodeShare] = []
        # Place gang jobs first.
        for job in sorted(jobs, key=lambda job: job.layout != "gang"):
            if job.resources.parts:
                raise SubmissionError(
                    "a gang job with resources.parts needs a heterogeneous SLURM job",
                    where=f"job {job.name}, resources.parts",
                    fix="--site SITE",
                )
            shares = self._place(job, 1, taken, [])
            is_size_unknown = self._is_outside and self._planned is None
            if not shares and not is_size_unknown:
                allocation = self._batch_script if self._planned else f"SLURM job {self.held.job_id}"
                raise SubmissionError(
                    "the allocation is too small",
                    where=f"job {jobs[0].name}, {allocation}",
                    expected="room for " + " and ".join(map(_describe_tasks, jobs)),
                    got=self._describe_nodes(),
                    fix=f"{self._suggest_larger_allocation(job)}, "
                    f"or shrink the job with --set jobs.{job.name}.resources.KEY=VALUE",
                )
            taken += shares

    def _suggest_larger_allocation(self, job: Job) -> str:
        """Return advice on how to get an allocation that is large enough for a job."""
        if self._planned is None:
            return "request more from sbatch or salloc, as with --exclusive --mem=0 --gpus-per-node=N"
        options = "--exclusive --mem=0 --gpus-per-node=N"
        gpus_per_node = max(size.gpus for size in self._planned.nodes.values())
        if job.layout == "gang" and 0 < job.resources.gpus <= gpus_per_node:
            num_nodes = math.ceil(job.resources.tasks / (gpus_per_node // job.resources.gpus))
            if num_nodes > len(self._planned.nodes):
                options = f"--nodes={num_nodes}"
        return (
            f"request more in the #SBATCH lines, or give sbatch's options to the dry run, "
            f'as with --sbatch-args="{options}"'
        )

    def _describe_nodes(self) -> str:
        nodes = self._planned.nodes if self._planned else self.held.nodes
        size = max(nodes.values(), key=lambda size: (size.gpus, size.cores))
        return (
            f"{units.counted(len(nodes), 'node')} with up to cpus={size.cores or 'unknown'}, "
            f"gpus={size.gpus}, memory_bytes={size.memory_bytes or 'unknown'}"
        )

    def launch(self, launch: Launch) -> None:
        """Start the steps of a launch that ``fit`` has just returned."""
        cancel_orphans(launch.folder, self.held.job_id)
        if self._requeuer:
            self._requeuer.progress.note_launch(launch.folder.url)
        self._warn_of_idle_nodes(launch)
        if launch.asked.max_nodes and variable("SLURMD_NODENAME"):  # such a batch job has --no-kill
            self._host_watch.move_to(list(self.held.nodes))
        self._record(launch)
        self._running[launch.token] = LaunchSteps(launch, self._fitted, self.site, self.held)

    def _warn_of_idle_nodes(self, launch: Launch) -> None:
        """Warn if the run's only training or script job leaves nodes or GPUs of the allocation unused."""
        job = launch.folder.job
        warnings = self._describe_idle_nodes(job, self._fitted) if _is_main_gang(job) else []
        if warnings:
            folders = folders_of(launch.folder.run_url).values()
            if _is_only_main_gang(job, [folder.job for folder in folders if not folder.manifest()]):
                warn_once(warnings[0])

    def _describe_idle_nodes(self, job: Job, shares: Sequence[NodeShare]) -> list[str]:
        """Return a warning if a job's shares leave nodes or GPUs of the allocation unused."""
        nodes = self._planned.nodes if self._planned else self.held.nodes
        num_gpus = sum(size.gpus for size in nodes.values())
        num_used_gpus = sum(len(share.gpus) for share in shares)
        if len(shares) == len(nodes) and num_used_gpus >= num_gpus:
            return []
        used = f"{len(shares)} of the {units.counted(len(nodes), 'node')}"
        if num_gpus:
            used += f" and {num_used_gpus} of the {units.counted(num_gpus, 'GPU')}"
        allocation = self._batch_script if self._planned else f"SLURM job {self.held.job_id}"
        return [
            f"job {job.name} uses {used} of {allocation}. Ask SLURM for less, or give the "
            "job more with --nodes and --gpus-per-node or --ntasks-per-node"
        ]

    def _record(self, launch: Launch) -> None:
        record_intent(launch, self)
        receipt = {"job_id": self.held.job_id, "num_tasks": launch.num_tasks, "name": self.held.name}
        storage.write_atomic(storage.join(launch.url, "receipt0.json"), storage.dump_json(receipt))

    def live(self, launches: Sequence[Launch]) -> set[str]:
        """Return the tokens of the launches that still have a running step."""
        if self._requeuer:
            self._requeuer.start_timer()
        if self._running:
            self.held.refresh()
        for token, steps in list(self._running.items()):
            if not steps.poll():
                self._ends[token] = self._running.pop(token).classify_end()
                self._suspects_nodes |= steps.has_failed()
        return self._running.keys() & {launch.token for launch in launches}

    def tasks_left(self, launch: Launch) -> set[int]:
        """Return an empty set: no task is ever queued here, so heartbeats show which tasks are alive."""
        return set()

    def ends(self, launch: Launch) -> dict[str, str]:
        """Return an ended launch's failure class, keyed by the SLURM job id that all its tasks share."""
        return {self.held.job_id: self._ends[launch.token]} if launch.token in self._ends else {}

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Do nothing, because each node's worker pool interrupts the workers of a complete job."""

    def cancel(self, launches: Sequence[Launch]) -> None:
        """Ask the tasks to save and stop, and end them after a grace period."""
        cancelled = [self._running.pop(launch.token) for launch in launches if launch.token in self._running]
        start_time = time.monotonic()
        for steps in cancelled:
            steps.request_stop()
        for steps in cancelled:
            seconds = self._gang_grace_seconds if steps.job.layout == "gang" else _GRACE_SECONDS
            steps.end(start_time + seconds)
            self._suspects_nodes |= steps.has_failed()

    def end_helpers(self) -> None:
        """Stop the requeue timer, so that the SLURM job is not requeued after the driver has ended."""
        self._host_watch.close()
        if self._requeuer:
            self._requeuer.end_command()

    def preview(self, launch: Launch) -> list[str]:
        """Return no commands, because the steps depend on what is free when the job starts."""
        return []


def _count_tasks(shares: Sequence[NodeShare]) -> int:
    return sum(share.num_tasks for share in shares)


def _is_main_gang(job: Job) -> bool:
    """Return whether a job is a gang that trains a model or runs a user's script."""
    return job.layout == "gang" and (job.kind.is_training or job.kind.role == "script")


def _is_only_main_gang(job: Job, unfinished: Sequence[Job]) -> bool:
    """Return whether a job is a main gang, and no other unfinished job may use the nodes that it leaves."""
    others = [other for other in unfinished if other.name != job.name]
    return _is_main_gang(job) and not any(
        _is_main_gang(other) or other.partner == job.name for other in others
    )


def _count_reserved_cores(job: Job, cores_per_gpu: int, sizes: Sequence[NodeSize]) -> int:
    """Return the cores per node to set aside for a partner job (a trainer or a sampler).

    The partner's tasks are assumed to spread evenly over the nodes. Nothing is set aside if the partner
    leaves its number of cores to be chosen at launch, or needs no more cores than come with its own GPUs.
    """
    asked = job.resources
    if "cpus" in job.sized or max(1, asked.cpus) <= cores_per_gpu * asked.gpus:
        return 0
    num_tasks = asked.tasks if job.layout == "gang" else asked.tasks_for(job.sharding.count or asked.tasks)
    num_nodes = sum(size.gpus >= asked.gpus for size in sizes)
    return math.ceil(max(1, num_tasks) / max(1, num_nodes)) * max(1, asked.cpus)


def _describe_tasks(job: Job) -> str:
    asked = job.resources
    tasks = units.counted(max(1, asked.tasks), "rank") if job.layout == "gang" else "a task"
    return (
        f"{tasks} of {job.name} with cpus={asked.cpus}, gpus={asked.gpus}, memory_bytes={asked.memory_bytes}"
    )
