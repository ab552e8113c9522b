"""The ``sbatch`` flags of a site: their spelling, how they override others, and which are refused.

The site loader uses this module to validate and merge ``flags``, and the SLURM back end to combine them with
a job's own requests.
"""

import re
from collections.abc import Mapping

from tokenmill.errors import ConfigError

Flags = dict[str, str | bool]
MEMORY = frozenset({"mem", "mem-per-cpu", "mem-per-gpu"})
GPUS = frozenset({"gpus", "gpus-per-task", "gpus-per-node", "gpus-per-socket"})
CLUSTER_FLAGS = ("clusters", "cluster", "M")
"""Spellings of ``--clusters``. sbatch accepts unambiguous abbreviations, and guides often use --cluster."""
_ALTERNATIVES = (MEMORY, GPUS, {"cpus-per-task", "cpus-per-gpu"}, {"requeue", "no-requeue"})
"""Groups of mutually exclusive flags."""
_RESOURCE_LISTS = ("gres", "tres-per-task")
"""Flags whose value is a list of resources, which may include GPUs."""


def with_dashes(flags: Mapping[str, str | bool]) -> Flags:
    """Return the flags as sbatch spells them."""
    return {name.replace("_", "-"): value for name, value in flags.items()}


def canonical_name(name: str, value: str | bool) -> str:
    """Return a flag's name, or ``gpus`` if it asks for GPUs as a generic resource."""
    # Another resource may have a similar name, such as gpumem.
    return "gpus" if name in _RESOURCE_LISTS and "gpu" in re.split("[,:/=]", str(value)) else name


def without_gpus(flags: Mapping[str, str | bool]) -> Flags:
    """Return the flags that are not about GPUs."""
    return {
        name: value
        for name, value in flags.items()
        if "gpu" not in (str(value) if name in _RESOURCE_LISTS else name)
    }


def override_flags(old: Mapping[str, str | bool], new: Mapping[str, str | bool]) -> Flags:
    """Merge new flags into old flags, dropping the old flags that a new flag excludes."""
    new_names = {canonical_name(name, value) for name, value in new.items()}
    excluded = {name for group in _ALTERNATIVES if group & new_names for name in group}
    kept = {name: value for name, value in old.items() if canonical_name(name, value) not in excluded}
    return {**kept, **new}


def check_flags(flags: Mapping[str, str | bool], where: str) -> None:
    """Raise ``ConfigError`` for a flag with which tokenmill could not start its jobs or find them again."""
    for name, value in with_dashes(flags).items():
        if value and name in CLUSTER_FLAGS:
            raise ConfigError(
                "this flag would send jobs to a cluster that status and cancel do not query",
                where=where,
                got=f"{name}: {value}",
                fix=f"replace it with the key `cluster: {str(value).split(',')[0]}`, next to `flags`",
            )
        if value and name in ("uid", "test-only", "wait"):
            what = "this flag cannot be used, since sbatch must queue a job under your user and then return"
            raise ConfigError(what, where=where, got=name, fix="remove it")
        is_job_name = len(name) > 2 and "job-name".startswith(name)  # sbatch accepts abbreviations
        if name in ("array", "wrap") or is_job_name:
            raise ConfigError(
                "tokenmill sets this flag itself, to start its jobs and find them again",
                where=where,
                got=name,
                fix="remove it; use the flag `comment` to label jobs, and max_tasks to limit their tasks",
            )
