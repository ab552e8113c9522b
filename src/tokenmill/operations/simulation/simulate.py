"""Simulate a recipe's run: the real driver launches tasks on a simulated cluster, in simulated time.

``simulate`` alternates between one poll of the driver and advancing the event clock by the poll interval,
until the driver has nothing left to do. It returns an ``Outcome`` with the duration, the cost and the load.
"""

import logging
import random
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

import numpy as np
import numpy.typing as npt

from tokenmill.errors import InputError
from tokenmill.executors.control.driver import Driver
from tokenmill.executors.demands import JobSize
from tokenmill.executors.sites.billing import BilledHours
from tokenmill.operations.simulation.cluster import Cluster
from tokenmill.operations.simulation.events import Events
from tokenmill.operations.simulation.executor import SimulatedExecutor
from tokenmill.operations.simulation.ledger import SimulatedFolder
from tokenmill.operations.simulation.scenario import Scenario
from tokenmill.operations.simulation.tasks import SimulatedJob, SimulationContext, draw_seconds
from tokenmill.operations.simulation.usage import USEFUL, SlotUsage
from tokenmill.run_folder.graph import Node, lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.plan import make_plan
from tokenmill.run_folder.jobs.sizes import expected_shards
from tokenmill.run_folder.ledger import input_files

Bytes = npt.NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class SimulatedLoad:
    """Load on the driver, the scheduler and the file system."""

    ticks: int
    """The number of polls by the driver."""
    tick_seconds: float
    """Mean CPU seconds of a poll, measured on this machine with the shards' records in memory."""
    longest_tick_seconds: float
    """Maximum CPU seconds of a poll."""
    tick_reads: float
    """Mean number of files and folders read per poll."""
    scheduler_calls: Mapping[str, int]
    """The number of calls of each SLURM command."""
    operations: Mapping[str, int]
    """The number of file system calls by tasks, by kind."""
    peak_operations_per_second: float
    """The peak rate of file system calls, averaged over ten seconds."""
    operations_over_time: Sequence[tuple[float, float]] = ()
    """Pairs of seconds since the start and file system calls per second."""
    ticks_over_time: Sequence[tuple[float, float]] = ()
    """For each poll, the seconds since the start and the CPU seconds that it took."""


@dataclass(frozen=True, kw_only=True)
class Moment:
    """State of the run at one poll."""

    seconds: float
    """The simulated seconds since the start of the run."""
    running: int
    """Slots in use."""
    queued: int
    """The number of tasks waiting in the queue."""
    done: int
    """Shards done."""


@dataclass(frozen=True, kw_only=True)
class JobSpan:
    """The size and the wall time of one job in a simulated run."""

    name: str
    num_shards: int
    tasks: int
    """The number of tasks in the job's largest launch."""
    seconds: float
    """The seconds from the start of the job's first task to the end of its last."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """Result of one simulated run."""

    state: str
    """The final state: "complete", "failed" or "given up"."""
    makespan_seconds: float
    """The simulated seconds from the start of the driver to its end."""
    num_shards: int
    """Shards of all jobs."""
    num_done: int
    """Shards with a commit record."""
    core_hours: Mapping[str, float]
    """The core-hours by what they were spent on (see ``usage.CAUSES``)."""
    slot_seconds: Mapping[str, float]
    """The slot-seconds by what they were spent on."""
    attempts: Mapping[str, int]
    """Attempts by outcome."""
    deaths: int
    """Tasks that died."""
    launches: int
    """Launches of jobs."""
    tasks: int
    """Tasks of the largest launch."""
    queue_hours: float
    """Hours that tasks waited for a slot, over all tasks."""
    load: SimulatedLoad
    moments: Sequence[Moment] = field(default_factory=list)
    """The state of the run at each poll."""
    failures: Sequence[str] = ()
    """One line per failed job."""
    jobs: Sequence[JobSpan] = ()
    """The size and wall time of every job that started."""
    seconds: float = 0.0
    """Seconds that the simulation itself took."""
    billed: BilledHours = field(default_factory=BilledHours)
    """The billed hours of all allocated resources, including the idle cores of whole nodes."""
    peak_jobs: int = 0
    """The largest number of SLURM jobs that ran at the same time."""

    @property
    def waste_share(self) -> float:
        """Share of the core-hours that produced no commit."""
        total = sum(self.core_hours.values())
        return 1 - self.core_hours.get(USEFUL, 0.0) / total if total else 0.0


def simulate(recipe: Recipe, scenario: Scenario, known_bytes: Mapping[str, Bytes] | None = None) -> Outcome:
    """Run a recipe on a simulated cluster. ``known_bytes`` has the shard sizes from ``plan_bytes``."""
    started = time.perf_counter()
    recipe = with_tasks(recipe, {job.name: scenario.work(job.name).tasks for job in recipe.jobs})
    with tempfile.TemporaryDirectory(prefix="tokenmill-simulation-") as url:
        run = _Run(recipe, scenario, known_bytes or {}, url)
        with _silence("tokenmill.driver"):
            state = run.drive()
        return replace(run.outcome(state), seconds=time.perf_counter() - started)


@contextmanager
def _silence(name: str) -> Iterator[None]:
    """Suppress a logger's warnings, so that users do not mistake simulated failures for real ones."""
    logger = logging.getLogger(name)
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)


class _Run:
    """One simulated run, which connects the real driver to the simulated cluster and job folders."""

    def __init__(
        self, recipe: Recipe, scenario: Scenario, known_bytes: Mapping[str, Bytes], url: str
    ) -> None:
        self.scenario = scenario
        self.events = Events()
        self.usage = SlotUsage()
        rng = random.Random(scenario.seed)
        cluster = Cluster(scenario.machines, scenario.faults, self.events, rng)
        context = SimulationContext(
            events=self.events, cluster=cluster, usage=self.usage, rng=rng, speculation=scenario.speculation
        )
        shard_counts = count_shards(recipe, scenario, known_bytes)
        # Lay out the run as usual, but give each job a folder that keeps its records in memory.
        self.folders: dict[str, SimulatedFolder] = {}
        jobs: dict[str, SimulatedJob] = {}
        nodes: dict[str, Node] = {}
        for job_index, (name, node) in enumerate(lay_out(recipe, url).items()):
            folder = SimulatedFolder(node.folder.url, shard_counts[name], self.events)
            self.folders[name] = folder
            work = scenario.work(name)
            seed = scenario.seed * 1000 + job_index
            shard_seconds = draw_seconds(work.durations, shard_counts[name], known_bytes.get(name), seed)
            jobs[name] = SimulatedJob(node.job, folder, work, shard_seconds, context)
            nodes[name] = replace(node, folder=folder)
        write_run(recipe, url, nodes)
        self.executor = SimulatedExecutor(cluster, jobs)
        expected = {name: JobSize(num_shards=count, is_exact=True) for name, count in shard_counts.items()}
        self.driver = Driver(
            nodes, self.executor, clock=lambda: self.events.now, size_of=expected.__getitem__
        )
        self.makespan = 0.0
        self.ticks: list[float] = []  # the CPU seconds of each poll of the driver
        self.moments: list[Moment] = []

    def drive(self) -> str:
        """Poll the driver until it has nothing left to do, and return the run's final state."""
        is_busy = True
        while is_busy and self.events.now < self.scenario.most_seconds:
            cpu_start = time.process_time()
            is_busy = self.driver.tick()
            self.driver.statuses()  # unused, but part of the CPU time that is measured
            self.ticks.append(time.process_time() - cpu_start)
            self._snapshot()
            if is_busy:
                self.events.run_until(self.events.now + self.executor.poll_seconds)
        self.makespan = self.events.now
        lease_seconds = max(folder.job.resources.lease_seconds for folder in self.folders.values())
        # Let the attempts finish whose shards were committed by others, so that their time is counted.
        self.events.run_until(self.makespan + lease_seconds)
        if is_busy:
            return "given up"
        return "complete" if all(folder.publish_manifest() for folder in self.folders.values()) else "failed"

    def _snapshot(self) -> None:
        cluster = self.executor.cluster
        done = sum(len(folder.finished) for folder in self.folders.values())
        self.moments.append(
            Moment(seconds=self.events.now, running=cluster.num_running, queued=cluster.num_queued, done=done)
        )

    def outcome(self, state: str) -> Outcome:
        crews = list(self.executor.cluster.crews.values())
        return Outcome(
            state=state,
            makespan_seconds=self.makespan,
            num_shards=sum(folder.size for folder in self.folders.values()),
            num_done=sum(len(folder.finished) for folder in self.folders.values()),
            core_hours={cause: seconds / 3600 for cause, seconds in self.usage.core_seconds.items()},
            slot_seconds=dict(self.usage.seconds),
            attempts=dict(self.usage.outcomes),
            deaths=self.executor.cluster.num_deaths,
            launches=len(crews),
            tasks=max((crew.num_tasks * crew.width for crew in crews), default=0),
            queue_hours=self.executor.cluster.wait_seconds / 3600,
            load=SimulatedLoad(
                ticks=len(self.ticks),
                tick_seconds=sum(self.ticks) / len(self.ticks),
                longest_tick_seconds=max(self.ticks),
                tick_reads=sum(folder.reads for folder in self.folders.values()) / len(self.ticks),
                scheduler_calls=dict(self.executor.calls),
                operations=dict(self.usage.operations),
                peak_operations_per_second=self.usage.peak_per_second,
                operations_over_time=self.usage.over_time(),
                ticks_over_time=[
                    (moment.seconds, spent) for moment, spent in zip(self.moments, self.ticks, strict=True)
                ],
            ),
            billed=self.executor.cluster.bill(),
            peak_jobs=self.executor.cluster.peak_jobs,
            moments=self.moments,
            failures=self.driver.failures(),
            jobs=[self._span(name, folder) for name, folder in self.folders.items() if folder.pulses],
        )

    def _span(self, name: str, folder: SimulatedFolder) -> JobSpan:
        tasks = [task for launch in folder.pulses.values() for task in launch.values()]
        ended = max(self.makespan if task.alive else task.ended_at for task in tasks)
        return JobSpan(
            name=name,
            num_shards=folder.size,
            tasks=max(task.crew.num_tasks * task.crew.width for task in tasks),
            seconds=ended - min(task.began_at for task in tasks),
        )


def with_tasks(recipe: Recipe, tasks: Mapping[str, int]) -> Recipe:
    """Return the recipe with new task counts for its array jobs. A count of 0 keeps the job's own."""

    def set_tasks(job: Job) -> Job:
        num_tasks = tasks.get(job.name, 0) if job.layout == "array" else 0
        return replace(job, resources=replace(job.resources, tasks=num_tasks)) if num_tasks else job

    return replace(recipe, jobs=tuple(set_tasks(job) for job in recipe.jobs))


def select_jobs(recipe: Recipe, names: Collection[str]) -> Recipe:
    """Return the recipe with only the named jobs. Inputs from other jobs become placeholder inputs."""

    def detach(job: Job) -> Job:
        inputs = {}
        for key, reference in job.inputs.items():
            is_available = reference in recipe.inputs or reference.partition(".")[0] in names
            inputs[key] = reference if is_available else "parents"
        after = tuple(name for name in job.after if name in names)
        return replace(job, inputs=inputs, after=after)

    jobs = tuple(detach(job) for job in recipe.jobs if job.name in names)
    return replace(recipe, inputs={**recipe.inputs, "parents": ("not-given",)}, jobs=jobs)


def plan_bytes(recipe: Recipe, run_url: str) -> dict[str, Bytes]:
    """Return the stored bytes of each shard, for the jobs that read only existing recipe inputs.

    The run need not exist.
    """
    sizes: dict[str, Bytes] = {}
    for name, node in lay_out(recipe, run_url).items():
        if not node.sources or any(source.folder for source in node.sources.values()):
            continue
        try:
            files = {key: input_files(source, key) for key, source in node.sources.items()}
        except InputError:  # a simulation can run without the input
            continue
        shard_bytes = [
            sum(piece.end - piece.start for pieces in shard.inputs.values() for piece in pieces)
            for shard in make_plan(node.job, files)
        ]
        sizes[name] = np.array(shard_bytes, dtype=np.float64)
    return sizes


def count_shards(recipe: Recipe, scenario: Scenario, known_bytes: Mapping[str, Bytes]) -> dict[str, int]:
    """Return each job's number of shards.

    Unless the job's layout or sharding fixes it, the number comes from the scenario, or else from the job's
    input, or else from its largest parent.
    """
    shard_counts: dict[str, int] = {}
    for job in recipe.in_order():
        configured = scenario.work(job.name).num_shards
        if job.layout == "gang" or job.sharding.mode == "whole":
            shard_counts[job.name] = 1
        elif job.sharding.mode == "count" and job.sharding.count:
            shard_counts[job.name] = expected_shards(job, 0)
        elif configured or job.name in known_bytes:
            shard_counts[job.name] = configured or len(known_bytes[job.name])
        else:
            parents = [shard_counts[parent] for parent in recipe.parents(job)]
            shard_counts[job.name] = max(parents, default=1)
    return shard_counts
