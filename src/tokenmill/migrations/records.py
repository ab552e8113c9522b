"""Apply the migrations to the content of ``run.json`` and ``job.yaml``.

A job's *definition* is the dictionary with its ``entry``, its ``config`` and the other fields of ``Job``.
Both files hold definitions. A job that runs beside a training also has the training's ``entry`` and
``config`` in one of its own options.
"""

from collections.abc import Callable, Mapping
from typing import Any

from tokenmill.migrations.editions import drop_former_config
from tokenmill.migrations.entries import rename_entry
from tokenmill.migrations.options import find_replaced_versions, upgrade_job_options

Conversion = Callable[[dict[str, Any]], dict[str, Any]]
"""A function that returns today's form of a stored dictionary, and does not modify its argument."""

_DEFINITION_CONVERSIONS: tuple[Conversion, ...] = (
    rename_entry,
    drop_former_config,
    upgrade_job_options,
)
"""The conversions of a job's definition, in order. Only the keys ``entry`` and ``config`` are certain."""


def upgrade_definition(definition: Mapping[str, Any]) -> dict[str, Any]:
    """Return today's form of a job's definition, and of the definitions among its options."""
    config = {
        key: upgrade_definition(value) if _is_definition(value) else value
        for key, value in definition["config"].items()
    }
    upgraded = {**definition, "config": config}
    for convert in _DEFINITION_CONVERSIONS:
        upgraded = convert(upgraded)
    return upgraded


def _is_definition(value: object) -> bool:
    if not isinstance(value, Mapping):
        return False
    return isinstance(value.get("entry"), str) and isinstance(value.get("config"), Mapping)


def upgrade_job_record(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return today's form of the content of ``job.yaml``. Damage is left for the caller to report."""
    if not _is_definition(record.get("job")):
        return dict(record)
    upgraded = {**record, "job": upgrade_definition(record["job"])}
    if versions := find_replaced_versions(record["job"]["config"]):
        upgraded["replaced_versions"] = versions
    # For the frozen workers of releases up to 0.4, later drivers wrote 0.1.0, and their own version here.
    if "driver_version" in upgraded:
        upgraded["tokenmill"] = upgraded.pop("driver_version")
    return upgraded


def upgrade_run(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return today's form of the content of ``run.json``. Damage is left for the caller to report."""
    recipe = run.get("recipe")
    if not isinstance(recipe, Mapping) or not isinstance(recipe.get("jobs"), list):
        return dict(run)
    jobs = [upgrade_definition(job) if _is_definition(job) else job for job in recipe["jobs"]]
    return {**run, "recipe": {**recipe, "jobs": jobs}}
