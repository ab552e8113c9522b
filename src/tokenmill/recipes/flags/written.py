"""Find out whether the user has set a job's value in the recipe file or by an override.

A loaded recipe cannot show this, because a value that was set to its default looks like one that was left
out.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.run_folder.jobs.job import Recipe


def find_origin(recipe: Recipe, job: str) -> str:
    """Return a job's name in the recipe's file. For a sweep's copy of a job, that is the original's name."""
    swept = recipe.sweep.jobs.get(job) if recipe.sweep else None
    return swept.origin if swept else job


def has_value(values: Any, path: config_values.Path) -> bool:
    """Return whether nested mappings have a value other than None at the keys of ``path``."""
    for key in path:
        values = values.get(key) if isinstance(values, Mapping) else None
    return values is not None


def is_overridden(recipe: Recipe, job: str, key: config_values.Path, overrides: Sequence[str]) -> bool:
    """Return whether an override or the sweep sets a job's key, directly or as part of a mapping."""
    parsed_overrides = yaml_values.parse_overrides(overrides)
    if recipe.sweep and job in recipe.sweep.jobs:  # the record of a sweep has its values as text
        parsed_overrides += yaml_values.parse_overrides(
            f"{name}={value}" for name, value in recipe.sweep.jobs[job].values.items()
        )
    paths = [("jobs", name, *key) for name in (job, find_origin(recipe, job))]
    return any(_sets_key(override, path) for override in parsed_overrides for path in paths)


def _sets_key(override: yaml_values.Override, path: config_values.Path) -> bool:
    """Return whether an override sets the key ``path``, or sets a mapping above it that contains the key."""
    depth = len(override.path)
    return override.path == path[:depth] and has_value(override.value, path[depth:])
