"""Resolve a job's key ``extends``, which reuses a job of a shipped recipe instead of copying it.

    pii:
      extends: web.clean
      config: {writer: {level: 9}}

The job ``pii`` gets every key of the job ``clean`` of the recipe ``web``. Its own keys take precedence, and
mappings are merged at every depth. Inputs and references name the jobs of the extending recipe, not those of
``web``.
"""

import copy
import functools
from collections.abc import Mapping
from typing import Any

from tokenmill.config import yaml_values
from tokenmill.config.values import Place, unknown
from tokenmill.config.yaml_values import Values
from tokenmill.errors import ConfigError
from tokenmill.executors.references.finder import HOME

_KEY = "extends"
_SHIPPED_RECIPES = HOME / "configs" / "recipes"


def complete_extended_jobs(values: Values) -> Values:
    """Return a recipe file in which each job that extends another has the keys of that job.

    Malformed jobs are left to the loader's checks.

    Raises:
        ConfigError: a job extends a recipe or a job that does not exist.
    """
    written = values.mapping.get("jobs")
    if not isinstance(written, Mapping):
        return values
    completed = {}
    for name, job in written.items():
        if isinstance(job, Mapping) and _KEY in job:
            inherited = _read_shipped_job(job[_KEY], values.place.at("jobs", name, _KEY))
            overrides = {key: value for key, value in job.items() if key != _KEY}
            completed[name] = _merge(inherited, overrides)
    if not completed:
        return values
    return Values({**values.mapping, "jobs": {**written, **completed}}, values.place)


def list_shipped_entries() -> dict[str, str]:
    """Return the entry of each job that ``extends`` can name, by its name ``RECIPE.JOB``."""
    return {
        f"{recipe}.{name}": job["entry"]
        for recipe in sorted(_list_shipped_recipes())
        for name, job in _read_shipped_jobs(recipe).items()
    }


def _read_shipped_job(reference: object, place: Place) -> dict[str, Any]:
    recipe, _, job = str(reference).partition(".")
    if not isinstance(reference, str) or not job:
        raise ConfigError(
            "`extends` does not name a job of a shipped recipe",
            where=str(place),
            expected="RECIPE.JOB, such as web.decontaminate",
            got=str(reference),
        )
    names = _list_shipped_recipes()
    if recipe not in names:
        raise unknown("shipped recipe", recipe, names, place)
    jobs = _read_shipped_jobs(recipe)
    if job not in jobs:
        raise unknown(f"job of {recipe}", job, jobs, place)
    return copy.deepcopy(dict(jobs[job]))


@functools.cache
def _list_shipped_recipes() -> tuple[str, ...]:
    return tuple(path.stem for path in _SHIPPED_RECIPES.glob("*.yaml"))


@functools.cache
def _read_shipped_jobs(recipe: str) -> Mapping[str, Mapping[str, Any]]:
    values = yaml_values.load_yaml(str(_SHIPPED_RECIPES / f"{recipe}.yaml"))
    return dict(complete_extended_jobs(values).mapping["jobs"])


def _merge(inherited: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    merged = dict(inherited)
    for key, value in overrides.items():
        if isinstance(value, Mapping) and isinstance(inherited.get(key), Mapping):
            merged[key] = _merge(inherited[key], value)
        else:
            merged[key] = value
    return merged
