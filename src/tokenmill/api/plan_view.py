"""The plan of a run as ``plan`` and ``run --dry-run`` show it."""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from tokenmill.api.changes import changed_jobs
from tokenmill.api.estimates import (
    check_estimates,
    estimate_jobs,
    fit_recipe,
    plain_estimates,
    print_estimates,
)
from tokenmill.api.options import Output
from tokenmill.api.placement import site_of
from tokenmill.api.tracking import with_tracking
from tokenmill.api.used_weights import print_commits
from tokenmill.executors.backends.capabilities import DescribesQueue
from tokenmill.executors.control.preview import JobPreview, preview_recipe
from tokenmill.executors.inputs.task_limit import describe_reading_times, describe_task_limits
from tokenmill.executors.job import Recipe
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.shortages import describe_memory_shortages
from tokenmill.html import units
from tokenmill.operations.planning.budget import print_budget
from tokenmill.operations.tables import print_plan
from tokenmill.recipes import full_overrides
from tokenmill.recipes.upgrades import load_for_run

__all__ = ["RunPlan", "show_plan"]


@dataclass(frozen=True, kw_only=True)
class RunPlan:
    """The jobs that a run would start, and their cost."""

    jobs: Mapping[str, JobPreview] = field(repr=False)
    """State, shards, tasks and scripts of each job, by its name."""
    estimates: Mapping[str, Any] = field(repr=False)
    """Predicted memory and time of each training, as plain values, by the job's name."""
    core_hours: float
    """Request of the first launches: tasks times cores times time limit."""
    cost: float
    """Price of that request at the site."""


def load_for_plan(
    recipe: str, run_dir: str, overrides: Sequence[str], hardware: str, output: Output
) -> Recipe:
    """Load a recipe and check it as a run would; print how it differs from the one in the run folder."""
    overrides = full_overrides(recipe, overrides)
    loaded, recipe = load_for_run(recipe, overrides, run_dir)
    for sentence in changed_jobs(loaded, run_dir):
        print(sentence, file=sys.stderr)
    loaded, _ = fit_recipe(loaded, recipe, run_dir, hardware, overrides)
    print_commits(loaded, run_dir, output)
    return loaded


def show_plan(
    output: Output, recipe: Recipe, run_dir: str, executor: Executor, hardware: str = ""
) -> RunPlan:
    """Show and return jobs, shards, core-hours, cost and training estimates.

    Raises:
        ConfigError: a job cannot run with its parallel layout.
    """
    with_tracking(recipe, site_of(executor), run_dir)  # for its checks
    previews = preview_recipe(recipe, run_dir, executor)
    skipped = {preview.name for preview in previews if preview.state == "complete"}
    predicted = estimate_jobs(recipe, hardware, skipped, run_dir)
    hours = sum(preview.core_hours for preview in previews)
    site = site_of(executor)
    cost = hours * site.core_hour_cost + sum(preview.gpu_hours for preview in previews) * site.gpu_hour_cost
    limits = executor.limits() if isinstance(executor, DescribesQueue) else []
    limits += describe_task_limits(recipe) + describe_reading_times(recipe, previews)
    sizes = {preview.name: preview.size for preview in previews if preview.name not in skipped}
    limits += describe_memory_shortages(recipe, sizes, executor)
    jobs = [{**asdict(preview), "shards_per_task": preview.shards_per_task} for preview in previews]
    value: dict[str, Any] = {"core_hours": hours, "cost": cost, "limits": limits, "jobs": jobs}
    value |= {"typical_core_hours": _typical_hours(previews), "outlooks": plain_estimates(predicted)}
    value |= {"budget": asdict(recipe.budget)} if recipe.budget else {}
    value |= {"sweep": asdict(recipe.sweep)} if recipe.sweep else {}
    priced = f", {cost:.2f} in cost" if cost else ""
    lines = [
        *limits,
        f"the first launches ask for {hours:.2f} core-hours{priced}: tasks times time limit",
    ]
    if typical := value["typical_core_hours"]:
        priced = f", {units.price(typical * site.core_hour_cost)} in cost" if site.core_hour_cost else ""
        lines.append(
            f"at typical rates the data jobs need about {units.hours(typical)} core-hours{priced}, "
            "in as many launches as it takes; `tokenmill plan --pilot` measures yours"
        )
    quiet = "\n".join(f"{preview.name} {preview.state}" for preview in previews)

    def show() -> None:
        print_plan(previews, "\n".join([*lines, "nothing was written or submitted"]))
        print_estimates(predicted)
        if recipe.sweep:
            print(f"\n{recipe.sweep.describe([job.name for job in recipe.jobs])}")
        if recipe.budget:
            print_budget(asdict(recipe.budget))

    output.show(value, show, quiet)
    check_estimates(predicted)
    by_name = {preview.name: preview for preview in previews}
    return RunPlan(jobs=by_name, estimates=value["outlooks"], core_hours=hours, cost=cost)


def _typical_hours(previews: Sequence[JobPreview]) -> float:
    """CPU hours of the jobs to do, by their workloads, to two digits."""
    seconds = sum(preview.size.seconds for preview in previews if preview.state != "complete")
    return float(f"{seconds / 3600:.2g}")
