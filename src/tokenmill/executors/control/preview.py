"""The dry run of a recipe: its jobs, their resource requests and their batch scripts.

``tokenmill plan`` and the cost estimates call ``preview_recipe``. Nothing is written or submitted.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from tokenmill import storage
from tokenmill.base.quantities import parse_duration
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.capabilities import QuotesScripts
from tokenmill.executors.demands import GroupSubmitter, JobGroup, JobSize, OpenJob
from tokenmill.executors.launch import Executor, Launch
from tokenmill.executors.planning.forecast import Forecast, granted_resources, num_tasks_of
from tokenmill.executors.sites.billing import BilledHours, Quote
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.restore import jobs_to_do

PREVIEW_TOKEN = "0" * 8
"""Placeholder for the launch token in scripts."""
_TIME = re.compile(r"^#SBATCH --time=((?:\d+-)?\d+(?::\d+){0,2})$", re.MULTILINE)
_ARRAY = re.compile(r"^#SBATCH --array=0-(\d+)", re.MULTILINE)
_RANKS_PER_NODE = re.compile(r"^#SBATCH --ntasks-per-node=(\d+)$", re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class JobPreview:
    """The result of a dry run for one job."""

    name: str
    identity: str
    """Digest of everything that determines the job's output."""
    folder: str
    state: str
    """Either "complete" or "to do"."""
    parents: tuple[str, ...]
    """Names of the jobs that this job waits for."""
    shards: int | None
    """Number of shards, or None if it depends on jobs that have not run yet."""
    tasks: int
    """Number of tasks, or ranks of a gang."""
    core_hours: float
    """Core-hours that the first launch requests: cores x time limit, summed over all segments.

    Later launches may add to this.
    """
    scripts: tuple[str, ...]
    """Scripts that would be submitted."""
    arrays: tuple[int, ...] = ()
    """Number of tasks in each job array among the scripts."""
    size: JobSize = field(default_factory=JobSize)
    """Forecast of the job's input size, shards and CPU time."""
    gpu_hours: float = 0.0
    """GPU-hours that the first launch requests."""
    group: JobGroup | None = None
    """The jobs that share an allocation with this job. The first of them has the script and the hours."""
    quotes: tuple[Quote, ...] = ()
    """The allocations that the scripts hold at one time, including whole nodes and spare nodes."""
    cpus: float = 0.0
    """Cores per task, which the executor may have chosen."""
    ranks_per_node: int = 0
    """The ranks of a gang with GPUs that each node gets, or 0 if that is unknown."""

    @property
    def limit_seconds(self) -> float:
        """The time limit in the job's first script, or infinity if there is none."""
        match = _TIME.search(self.scripts[0]) if self.scripts else None
        seconds = parse_duration(match[1], "--time", unit_seconds=60) if match else 0
        return seconds or math.inf

    @property
    def shards_per_task(self) -> float | None:
        """Mean number of shards per task; None if that depends on jobs still to run."""
        return None if self.shards is None else self.shards / self.tasks


def preview_recipe(recipe: Recipe, run_url: str, executor: Executor) -> list[JobPreview]:
    """Return what ``run_recipe`` would do for each job, without writing or submitting anything."""
    nodes = lay_out(recipe, storage.absolute(run_url))
    forecast = Forecast(nodes)
    to_do = jobs_to_do(nodes)
    previews: dict[str, JobPreview] = {}
    open_jobs: dict[str, OpenJob] = {}
    for name, node in nodes.items():
        size = forecast.size(name)
        launch = _build_launch(recipe, node, size, executor)
        previews[name] = _preview(launch, node, size, executor, complete=name not in to_do)
        if name in to_do:
            open_jobs[name] = OpenJob(node, launch, size)

    adapter = ExecutorAdapter(executor)
    if sharing := adapter.sharing:
        for group in sharing.group(open_jobs):
            previews |= _preview_group(group, sharing, open_jobs, previews)
    if quoter := adapter.quoter:
        for name, open_job in open_jobs.items():
            if open_job.launch and previews[name].scripts:
                previews[name] = _with_quotes(previews[name], open_job.launch, quoter)
    return list(previews.values())


def _preview_group(
    group: JobGroup,
    submitter: GroupSubmitter,
    open_jobs: dict[str, OpenJob],
    previews: dict[str, JobPreview],
) -> dict[str, JobPreview]:
    """Return updated previews, by job name, for the jobs that share one allocation.

    The jobs have one script, which is shown and counted under the first job.
    """
    members = {
        name: replace(
            previews[name], group=group, tasks=tasks, scripts=(), arrays=(), core_hours=0.0, gpu_hours=0.0
        )
        for name, tasks in zip(group.jobs, group.num_tasks, strict=True)
    }
    script, core_hours, gpu_hours = submitter.preview(group, open_jobs)
    first = group.jobs[0]
    members[first] = replace(members[first], scripts=(script,), core_hours=core_hours, gpu_hours=gpu_hours)
    return members


def _with_quotes(preview: JobPreview, launch: Launch, executor: QuotesScripts) -> JobPreview:
    """Return the preview with the hours that the scheduler allocates, which may exceed the request."""
    asked = launch.asked
    quotes = executor.quote(preview.scripts[0], asked)
    if launch.folder.job.layout == "array":  # its scripts run side by side, and a gang's one after another
        quotes = [replace(quote, num_jobs=sum(preview.arrays) or len(preview.scripts)) for quote in quotes]
    if preview.group:  # its request is already that of the allocation
        return replace(preview, quotes=tuple(quotes))
    # The script decides: a gang may be split into shorter submissions, or a site's flag may set the time.
    asked_seconds_in_script = 60 * math.ceil(asked.time_seconds / 60)  # rounded up to whole minutes
    is_time_as_asked = preview.limit_seconds in (math.inf, asked_seconds_in_script)
    seconds = asked.segments * (asked.time_seconds if is_time_as_asked else preview.limit_seconds)
    charge = sum((quote.charge(quote.num_jobs * seconds) for quote in quotes), BilledHours())
    return replace(preview, quotes=tuple(quotes), core_hours=charge.core_hours, gpu_hours=charge.gpu_hours)


def _build_launch(recipe: Recipe, node: Node, size: JobSize, executor: Executor) -> Launch:
    """Return the first launch that the job would get, with a placeholder token."""
    job = replace(node.job, resources=granted_resources(node.job, size, executor))
    tasks = num_tasks_of(job, size.shards_to_queue(job), executor)
    adapter = ExecutorAdapter(executor)
    if adapter.allocation and job.layout == "array":
        tasks = adapter.allocation.count_fitting_tasks(job, tasks) or tasks
    totals = adapter.sum_allocation()
    if totals and totals.seconds:  # the allocation's time limit replaces the job's
        job = replace(job, resources=replace(job.resources, time_seconds=int(totals.seconds), segments=1))
    folder = JobFolder(node.folder.url)
    folder.job = job  # job.yaml need not exist
    return Launch(token=PREVIEW_TOKEN, folder=folder, num_tasks=tasks, recipe=recipe)


def _preview(launch: Launch, node: Node, size: JobSize, executor: Executor, *, complete: bool) -> JobPreview:
    job = launch.folder.job
    tasks = launch.num_tasks
    scripts = () if complete else tuple(executor.preview(launch))
    task_hours = 0.0 if complete else tasks * job.resources.segments * job.resources.time_seconds / 3600
    array_matches = [match for script in scripts if (match := _ARRAY.search(script))]
    return JobPreview(
        name=job.name,
        identity=node.identity,
        folder=node.folder.url,
        state="complete" if complete else "to do",
        parents=node.parents,
        shards=size.num_shards if size.is_exact else None,
        tasks=tasks,
        core_hours=task_hours * job.resources.mean_cpus,
        gpu_hours=task_hours * job.resources.mean_gpus,
        cpus=job.resources.mean_cpus,
        ranks_per_node=0 if complete else _count_ranks_per_node(job, scripts, executor),
        size=size,
        scripts=scripts,
        arrays=tuple(int(match[1]) + 1 for match in array_matches),
    )


def _count_ranks_per_node(job: Job, scripts: Sequence[str], executor: Executor) -> int:
    """Return the ranks that a node gets, as the job's script says or as its allocation has room for them."""
    if job.layout != "gang" or not job.resources.gpus:
        return 0
    if scripts:
        match = _RANKS_PER_NODE.search(scripts[0])
        return int(match[1]) if match else 0
    counter = ExecutorAdapter(executor).node_counter
    num_nodes = counter.count_nodes(job) if counter else 0
    return math.ceil(job.resources.tasks / num_nodes) if num_nodes else 0
