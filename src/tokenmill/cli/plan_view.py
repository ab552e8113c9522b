"""The plan of a run as ``plan`` and ``run --dry-run`` show it."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from tokenmill.cli.command import Output
from tokenmill.cli.estimates import check_estimates, estimate_jobs, plain_estimates, print_estimates
from tokenmill.cli.placement import site_of
from tokenmill.executors.backends.slurm.executor import SlurmExecutor
from tokenmill.executors.control.preview import JobPreview, preview_recipe
from tokenmill.executors.job import Recipe
from tokenmill.executors.launch import Executor
from tokenmill.operations.tables import print_plan

__all__ = ["show_plan"]


def show_plan(output: Output, recipe: Recipe, run_dir: str, executor: Executor, hardware: str = "") -> None:
    """Show jobs, shards, core-hours, cost and training estimates.

    Raises:
        ConfigError: a job cannot run with its parallel layout.
    """
    previews = preview_recipe(recipe, run_dir, executor)
    skipped = {preview.name for preview in previews if preview.state == "complete"}
    skipped |= {job.name for job in recipe.jobs if "size" in job.inputs}  # another job chooses their model
    predicted = estimate_jobs(recipe, hardware, skipped)
    hours = sum(preview.core_hours for preview in previews)
    site = site_of(executor)
    cost = hours * site.core_hour_cost + _gpu_hours(recipe, previews) * site.gpu_hour_cost
    limits = executor.limits() if isinstance(executor, SlurmExecutor) else []
    jobs = [{**asdict(preview), "shards_per_task": preview.shards_per_task} for preview in previews]
    value: dict[str, Any] = {"core_hours": hours, "cost": cost, "limits": limits, "jobs": jobs}
    value["outlooks"] = plain_estimates(predicted)
    priced = f", {cost:.2f} in cost" if cost else ""
    last = f"at most {hours:.2f} core-hours{priced} if every task took its time limit, which few do"
    lines = [*limits, f"{last}; nothing was written or submitted"]
    quiet = "\n".join(f"{preview.name} {preview.state}" for preview in previews)

    def show() -> None:
        print_plan(previews, "\n".join(lines))
        print_estimates(predicted)

    output.show(value, show, quiet)
    check_estimates(predicted)


def _gpu_hours(recipe: Recipe, previews: Sequence[JobPreview]) -> float:
    resources = {job.name: job.resources for job in recipe.jobs}
    return sum(
        preview.tasks * resources[preview.name].gpus * resources[preview.name].time_seconds / 3600
        for preview in previews
        if preview.state != "complete"
    )
