"""Lets the trainings of a learning rate sweep diverge without failing.

A sweep tries rates that are too high on purpose. If such a training failed, the job that makes the table
would wait for it forever. So a training that only sweeps read skips its non-finite steps up to its end.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.executors.job import Job, Recipe
from tokenmill.executors.ports import role_of_entry
from tokenmill.executors.run_state import read_run

__all__ = ["let_swept_trainings_diverge"]

_SWEEP_ENTRY = "tokenmill.training.sweep.run"
_DEFAULT_SKIPPED_STEPS = 5
"""Default of ``guard.max_skipped_steps``, which a complete config spells out."""
_MAX_SKIPPED_STEPS = 10**9
"""More steps than any training has; its own number may be chosen only when it runs."""


def let_swept_trainings_diverge(recipe: Recipe, run_dir: str) -> Recipe:
    """Return the recipe with no limit of skipped steps for trainings that only sweeps read.

    A training keeps a limit that differs from the default, and the limit with which this run began it.
    """
    swept = {job.name for job in recipe.jobs if _is_swept(job, recipe)}
    if not swept:
        return recipe
    has_begun = storage.exists(storage.join(run_dir, "run.json"))
    recorded = read_run(run_dir)["recipe"]["jobs"] if has_begun else []
    swept -= {job["name"] for job in recorded if _has_default_limit(job["config"])}
    jobs = (_without_limit(job) if job.name in swept else job for job in recipe.jobs)
    return replace(recipe, jobs=tuple(jobs))


def _is_swept(job: Job, recipe: Recipe) -> bool:
    readers = {
        other.entry
        for other in recipe.jobs
        if any(source.partition(".")[0] == job.name for source in other.inputs.values())
    }
    return (
        readers == {_SWEEP_ENTRY}
        and role_of_entry(job.entry).name == "pretraining"
        and _has_default_limit(job.config)
    )


def _has_default_limit(config: Mapping[str, Any]) -> bool:
    return bool(config.get("guard", {}).get("max_skipped_steps") == _DEFAULT_SKIPPED_STEPS)


def _without_limit(job: Job) -> Job:
    guard = {**job.config["guard"], "max_skipped_steps": _MAX_SKIPPED_STEPS}
    return replace(job, config={**job.config, "guard": guard})
