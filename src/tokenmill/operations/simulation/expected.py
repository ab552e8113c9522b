"""Derive the shard counts and durations for a simulation from the size of the input.

The estimates come from the jobs' declared workloads, or from a pilot run. ``cli.simulation`` applies them to
the jobs for which the scenario gives no number of shards.
"""

from collections.abc import Mapping
from dataclasses import replace

from tokenmill.errors import InputError
from tokenmill.executors.demands import JobSize
from tokenmill.executors.planning.forecast import Forecast
from tokenmill.operations.simulation.scenario import Scenario
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.sizes import sized_resources, with_other_inputs


def expected_sizes(recipe: Recipe, run_url: str) -> dict[str, JobSize]:
    """Return the estimated size of each job with a workload, by name.

    A job is left out if its inputs neither exist nor can be estimated from inputs that do.
    """
    nodes = lay_out(recipe, run_url)
    forecast = Forecast(nodes)
    sizes = {}
    for name, node in nodes.items():
        if not node.job.workload:
            continue
        try:
            sizes[name] = forecast.size(name)
        except InputError:  # a simulation can run without the input
            continue
    return sizes


def with_sizes(recipe: Recipe, scenario: Scenario, sizes: Mapping[str, JobSize]) -> tuple[Recipe, Scenario]:
    """Apply estimated job sizes to a recipe and a scenario, where the scenario gives no shard count."""
    workloads = dict(scenario.jobs)
    jobs = []
    for job in recipe.jobs:
        size = sizes.get(job.name)
        work = scenario.work(job.name)
        if size is None or work.num_shards:
            jobs.append(job)
            continue
        work = replace(work, num_shards=size.num_shards)
        if scenario.from_workloads and size.seconds:
            durations = replace(work.durations, mean_seconds=size.seconds / size.num_shards)
            work = replace(work, durations=durations)
        workloads[job.name] = work
        jobs.append(_placed(job, size, scenario))
    return replace(recipe, jobs=tuple(jobs)), replace(scenario, jobs=workloads)


def _placed(job: Job, size: JobSize, scenario: Scenario) -> Job:
    """Return the job with the time and memory that the planner would choose for its estimated size."""
    tasks = min(job.resources.tasks_for(size.num_shards), scenario.machines.max_tasks)
    job_with_full_workload = with_other_inputs(job, size.bytes_by_input)
    if job.sharding.mode == "whole" and size.num_shards > 1:  # the job's `Division` splits it into shards
        job = replace(job, sharding=replace(job.sharding, mode="count", count=size.num_shards))
    return replace(
        job, resources=sized_resources(job_with_full_workload, size.input_bytes, size.num_shards, tasks)
    )
