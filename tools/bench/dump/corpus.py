"""The plan of 15 trillion tokens from ten dumps on 20,000 workers, by workloads that are measured first."""

import math
import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from unittest import mock

from tools.bench.dump.workloads import DUPLICATE_SHARE, NUM_CLUSTER_SHARDS, RECORD_STEPS, Measurement, load
from tools.lib.program import Row, new_row, timed_row

from tokenmill.api.training_summary.steps import DOMAINS_SHARE, count_domain_parts
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.executors.control.preview import JobPreview, preview_recipe
from tokenmill.executors.planning.forecast import with_full_workload
from tokenmill.executors.planning.shortages import describe_shortages
from tokenmill.executors.sites.site import Site
from tokenmill.operations.passes.steps import StepLoad, plan_jobs
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.sizes import estimate_folder_scratch

NUM_DUMPS = 10
DUMP_BYTES = 82 * 10**12
NUM_WORKERS = 20_000
MAX_HOURS = 6
MAX_SLOWDOWN = 3
"""The margin of a job's time limit over its workload."""
SHARED_BYTES_PER_SECOND = 1e9
"""A file system that gives many nodes no more than it gives one."""
SITE = Site(
    name="large",
    whole_nodes=True,
    cores_per_node=128,
    memory_bytes_per_node=240 * 10**9,
    scratch_in_memory=True,
    max_jobs=200,
    max_array_size=1001,
    max_packed_workers=NUM_WORKERS,
)
NUM_NODES = math.ceil(NUM_WORKERS / SITE.cores_per_node)


def write_holes(folder: Path, suffix: str, num_bytes: float) -> Path:
    """Write a folder of files that take no space; shards follow from bytes, so a thousand files do."""
    folder.mkdir()
    for number in range(1000):
        with (folder / f"{number:05d}{suffix}").open("wb") as file:
            file.truncate(int(num_bytes / 1000))
    return folder


def workload_rows(small: Measurement, large: Measurement) -> Iterator[Row]:
    """CPU time at both sizes; that of the larger beside its workload's."""
    for name, many in large.timings.items():
        few = small.timings[name]
        yield timed_row(
            f"workload of {name}",
            many.seconds,
            f"CPU s for {many.num_bytes / 1e6:.3g} MB ({few.seconds:.3f} for {few.num_bytes / 1e6:.3g})",
            3,
            peer=round(many.declared_seconds, 3),
            ratio=round(many.seconds / many.declared_seconds, 2),
            at_most=MAX_SLOWDOWN,
        )


class Planner:
    """Plans recipes, and collects the rows of their jobs."""

    def __init__(self, work: Path, measured: Measurement) -> None:
        self._work = work
        self._measured = measured
        self._timings = measured.timings
        self.rows: list[Row] = []

    def plan(self, title: str, recipe: Recipe) -> dict[str, JobPreview]:
        """Add the rows of a recipe; a job takes its declared or its measured time, whichever is longer."""
        executor = SlurmExecutor(SITE)
        previews = {each.name: each for each in preview_recipe(recipe, str(self._work / "planned"), executor)}
        memory = {}
        stops = []
        for job in recipe.jobs:
            size = previews[job.name].size
            stops += describe_shortages(job, size, executor)
            workload = with_full_workload(job, size, executor).workload
            if workload is None or not size.seconds:
                assert not previews[job.name].parents, f"{job.name} may read the corpus, and has no workload"
                continue
            memory[job.name] = workload.memory(size.shard_bytes)
            tasks = min(
                previews[job.name].tasks, NUM_NODES * max(1, SITE.memory_bytes_per_node // memory[job.name])
            )
            has_index = job.name == "buckets" and "index" in job.inputs
            timing = self._timings["tenth buckets" if has_index else f"{recipe.name} {job.name}"]
            if job.kind.division and size.num_shards > 1:
                timing = self._timings[f"divided {job.name}"]
            seconds = size.seconds * max(1.0, timing.seconds / timing.declared_seconds)
            hours = seconds / size.num_shards * math.ceil(size.num_shards / tasks) / 3600
            limit: Row = {"at_most": MAX_HOURS} if tasks < NUM_WORKERS else {}
            self.rows.append(timed_row(f"{title}, {job.name}", hours, f"h on {tasks:,} workers", 2, **limit))
            if job.kind.division and size.num_shards > 1:
                self._add_file_rows(f"{title}, {job.name}", job, size.input_bytes, hours)
        largest = max(memory, key=memory.__getitem__)
        node_gb = SITE.memory_bytes_per_node / 1e9
        self.rows.append(
            new_row(
                f"{title}, most memory of a task",
                memory[largest] / 1e9,
                f"GB in {largest}",
                1,
                at_most=node_gb,
            )
        )
        self.rows.append(new_row(f"{title}, needs beyond a limit", len(stops), "; ".join(stops), at_most=0))
        return previews

    def _add_file_rows(self, title: str, job: Job, num_bytes: float, hours: float) -> None:
        """Add the traffic and the scratch space of the clusters, whose files take longer than their CPUs."""
        moved = self._measured.cluster_traffic * num_bytes
        hours += moved / SHARED_BYTES_PER_SECOND / 3600
        unit = f"h with {moved / 1e12:.1f} TB at {SHARED_BYTES_PER_SECOND / 1e9:g} GB/s for all its nodes"
        unit += f", as in {NUM_CLUSTER_SHARDS} shards with {DUPLICATE_SHARE:.0%} duplicates"
        self.rows.append(new_row(f"{title} and its traffic", hours, unit, 2, at_most=MAX_HOURS))
        scratch = self._measured.cluster_scratch * num_bytes / 1e12
        declared = round(estimate_folder_scratch(job, num_bytes) / 1e12, 2)
        self.rows.append(new_row(f"{title}, scratch files", scratch, "TB", 2, at_most=declared))


def scale_loads(loads: Sequence[StepLoad], by_bytes: float, by_shards: float) -> Iterator[StepLoad]:
    """Yield each step of a pass once, with all its calls, for so many times the bytes and shards."""
    for name in dict.fromkeys(each.name for each in loads):
        calls = [each for each in loads if each.name == name]
        factor = by_shards if name in RECORD_STEPS else by_bytes
        num_bytes = factor * sum(each.num_bytes for each in calls)
        num_items = math.ceil(by_shards * sum(each.num_items for each in calls))
        if name == "domains":
            num_items = count_domain_parts(num_bytes / DOMAINS_SHARE)
        largest = factor / by_shards * max(each.largest_bytes for each in calls)
        yield replace(calls[0], num_items=num_items, num_bytes=num_bytes, largest_bytes=largest)


def plan_rows(work: Path, model: Path, measured: Measurement) -> list[Row]:
    """The ten dumps in one run and dump by dump, and the passes over all of them."""
    planner = Planner(work, measured)
    crawl = f"inputs.crawl={write_holes(work / 'ten', '.warc.gz', NUM_DUMPS * DUMP_BYTES)}"
    jobs = planner.plan("web in one run", load("web", model, crawl))
    planner.plan("dclm in one run", load("dclm", model, crawl))
    signed = jobs["signatures"].size.outputs["signatures"] * (NUM_DUMPS - 1) / NUM_DUMPS
    tenth = [
        f"inputs.crawl={write_holes(work / 'one', '.warc.gz', DUMP_BYTES)}",
        f"inputs.earlier={write_holes(work / 'nine', '.table', signed)}",
        "jobs.buckets.inputs.index=earlier",
        "jobs.buckets.config.index=index",
    ]
    planner.plan("web, the tenth dump", load("web", model, *tenth))
    by_bytes = sum(sum(job.size.outputs.values()) for job in jobs.values()) / measured.stored_bytes
    by_shards = sum(job.size.num_shards for job in jobs.values()) / measured.num_shards
    for command, loads in measured.loads.items():
        steps = plan_jobs(scale_loads(loads, by_bytes, by_shards))
        planner.plan(command, Recipe(name=command, inputs={}, jobs=steps))
    num_tokens = sum(jobs["tokens"].size.outputs.values()) / 2  # of 16 bits
    return [new_row("tokens of web", num_tokens / 1e12, "trillion", 1, at_least=15), *planner.rows]


def corpus_rows(work: Path, crawl: Path, text: Path, model: Path) -> list[Row]:
    """Measure, and plan."""
    archives = sorted(crawl.resolve().rglob("*.warc.gz"))
    if not archives:
        raise SystemExit(f"{crawl} has no file *.warc.gz")
    # The first one pays for imports and kernels.
    sizes = {"warm-up": 1, "small": 1, "large": 10}
    _, small, large = (
        Measurement(work / name, times, archives, text, model) for name, times in sizes.items()
    )
    with mock.patch.dict(os.environ, PATH=str(work)):  # a SLURM on this machine is not that site
        return [*workload_rows(small, large), *plan_rows(work, model, large)]
