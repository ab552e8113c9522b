"""The dry run: what would be done, down to the scripts; nothing is written or submitted."""

import re
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.executors.graph import Node, lay_out
from tokenmill.executors.job import Recipe, Resources
from tokenmill.executors.launch import Executor, Launch
from tokenmill.executors.ledger import JobFolder, input_files
from tokenmill.executors.plan import make_plan
from tokenmill.executors.sources import Source

PREVIEW_TOKEN = "0" * 8
"""Placeholder for the launch token in scripts."""
_ARRAY = re.compile(r"^#SBATCH --array=0-(\d+)", re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class JobPreview:
    """Dry run of one job."""

    name: str
    identity: str
    """Digest of everything that determines its output."""
    folder: str
    state: str
    """complete, or to do."""
    parents: tuple[str, ...]
    """Jobs it waits for."""
    shards: int | None
    """Number of shards; None if that depends on jobs still to run."""
    tasks: int
    """Number of tasks, or ranks of a gang."""
    core_hours: float
    """Upper bound for the launch: tasks x cores x time limit, over all segments."""
    scripts: tuple[str, ...]
    """Scripts that would be submitted."""
    arrays: tuple[int, ...] = ()
    """Tasks of every array among the scripts."""

    @property
    def shards_per_task(self) -> float | None:
        """Mean number of shards per task; None if that depends on jobs still to run."""
        return None if self.shards is None else self.shards / self.tasks


def preview_recipe(recipe: Recipe, run_url: str, executor: Executor) -> list[JobPreview]:
    """Dry run: what ``run_recipe`` would do; nothing is written or submitted."""
    nodes = lay_out(recipe, storage.absolute(run_url))
    return [_preview(node, executor) for node in nodes.values()]


def _preview(node: Node, executor: Executor) -> JobPreview:
    job = node.job
    complete = node.folder.manifest() is not None
    is_planned = complete or storage.exists(node.folder.at("plan.jsonl"))
    shards = node.folder.num_shards() if is_planned else _expected_shards(node)
    wanted = job.resources.tasks_for(shards) if shards else job.resources.tasks or 1
    tasks = max(1, job.resources.tasks) if job.layout == "gang" else max(1, executor.num_tasks(wanted))
    folder = JobFolder(node.folder.url)
    folder.job = job  # job.yaml need not exist
    launch = Launch(token=PREVIEW_TOKEN, folder=folder, num_tasks=tasks)
    scripts = () if complete else tuple(executor.preview(launch))
    arrays = [match for script in scripts if (match := _ARRAY.search(script))]
    return JobPreview(
        name=job.name,
        identity=node.identity,
        folder=node.folder.url,
        state="complete" if complete else "to do",
        parents=node.parents,
        shards=shards,
        tasks=tasks,
        core_hours=0.0 if complete else _core_hours(job.resources, tasks),
        scripts=scripts,
        arrays=tuple(int(match[1]) + 1 for match in arrays),
    )


def _expected_shards(node: Node) -> int | None:
    """Number of shards; None if it depends on files of a job that is not complete."""
    job, sharding = node.job, node.job.sharding
    files = {
        name: input_files(source, name) for name, source in node.sources.items() if _is_available(source)
    }
    if len(files) == len(node.sources):
        return len(make_plan(job, files))
    needed = {sharding.each} if sharding.each and job.layout == "array" else set()
    if job.layout == "array" and sharding.mode == "pieces":
        needed.add(sharding.over or next(name for name in node.sources if name != sharding.each))
    return len(make_plan(job, {name: files[name] for name in needed})) if needed <= files.keys() else None


def _is_available(source: Source) -> bool:
    return not source.folder or JobFolder(source.folder).manifest() is not None


def _core_hours(resources: Resources, tasks: int) -> float:
    return tasks * resources.mean_cpus * resources.segments * resources.time_seconds / 3600
