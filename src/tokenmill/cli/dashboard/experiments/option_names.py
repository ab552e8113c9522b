"""Name the options of a training job and of its data jobs as users type them, for the UI's run table.

An option that has a flag gets the flag's name, such as ``lr``. So the learning rates of a pretraining job and
of a fine-tuning job share a column, although their keys differ. Any other option is named by its short
``--set`` key.
"""

import functools
import json
from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill.api.saved_command import read_command
from tokenmill.cli.dashboard.job_options import format_options, list_defaults
from tokenmill.config.yaml_values import parse_yaml
from tokenmill.errors import TokenmillError
from tokenmill.executors.references.finder import HOME
from tokenmill.recipes.flags.declared import read_options
from tokenmill.recipes.flags.standard import STANDARD_OPTIONS
from tokenmill.run_folder.jobs.kinds import JobKind

LEARNING_RATE = "lr"
_WRITTEN_BY_TOKENMILL = ("explicit_defaults", "selection", "task_metrics", "trackers")
"""Sections of a training config that only repeat other options or the run's name, and are hidden."""
_MAX_CACHED = 256


def name_options(
    job: str, kind: JobKind, entry: str, config: Mapping[str, Any], own_flags: Mapping[str, str]
) -> dict[str, str]:
    """Return all options of a job as text by display name, including those left at their defaults.

    Args:
        job: the job's name in its recipe.
        kind: the job's kind.
        entry: the job's entry.
        config: the job's options.
        own_flags: the flag names that the recipe declares, as ``read_own_flags`` returns them.
    """
    standard_flags = _list_standard_flags(kind.role, is_training=kind.is_training)
    defaults = _list_cached_defaults(entry, json.dumps(_blank_numbers(config), sort_keys=True))
    values = defaults | dict(_list_sections(config)) | format_options(config)
    values_by_name = {}
    for full_key, value in values.items():
        if is_internal_option(kind, full_key):
            continue
        key = full_key.removeprefix(f"{kind.config_at}.")
        flag = own_flags.get(f"{job}.{full_key}") or standard_flags.get(key)
        short_key = key if kind.is_training else f"{job}.{key}"
        values_by_name[flag or short_key] = value
    return values_by_name


def is_internal_option(kind: JobKind, key: str) -> bool:
    """Return whether a dotted key of a job's config was filled in by tokenmill, and so is not compared."""
    return key.removeprefix(f"{kind.config_at}.").partition(".")[0] in _WRITTEN_BY_TOKENMILL


def read_own_flags(run_url: str) -> dict[str, str]:
    """Return the flag names that a run's recipe declares, by ``JOB.KEY``.

    The result is empty if the run has no saved command.
    """
    try:
        command = read_command(run_url)
        return _parse_own_flags(command.text or _read_shipped_recipe(command.recipe), command.recipe)
    except TokenmillError:  # the options then keep their keys as names
        return {}


@functools.lru_cache(_MAX_CACHED)
def _read_shipped_recipe(name: str) -> str:
    """Return the text of a shipped recipe, or "" if this release has no recipe of that name.

    The name comes from a run's record, so it only selects among the installed files and is never used as a
    path.
    """
    files = {path.stem: path for path in (HOME / "configs" / "recipes").glob("*.yaml")}
    return files[name].read_text(encoding="utf-8") if name in files else ""


@functools.lru_cache(_MAX_CACHED)
def _parse_own_flags(text: str, where: str) -> dict[str, str]:
    """Return the flags that a recipe's text declares, by the ``JOB.KEY`` that each sets."""
    flags: dict[str, str] = {}
    for name, option in read_options(parse_yaml(text, where)).items():
        if option and not option.set:
            short_keys = (key.removeprefix("jobs.").replace(".config.", ".", 1) for key in option.keys)
            flags |= dict.fromkeys(short_keys, name)
    return flags


@functools.cache
def _list_standard_flags(role: str, *, is_training: bool) -> dict[str, str]:
    """Return the first standard flag for each config key of a job with the given role."""
    roles = (role, "*", "training") if is_training else (role,)
    flags: dict[str, str] = {}
    for flag, option in STANDARD_OPTIONS.items():
        # A switch such as --fsdp sets one particular value of its key, so its name would not fit the other
        # values.
        if isinstance(option.on, str):
            continue
        for candidate in option.keys.split():  # each has the form ROLE:KEY,KEY or has no role
            candidate_role, _, keys = candidate.rpartition(":")
            if candidate_role and candidate_role in roles:
                # The existing entries come last, so that the first flag of a key wins.
                flags = dict.fromkeys(keys.replace("?", "").split(","), flag) | flags
    return flags


@functools.lru_cache(_MAX_CACHED)
def _list_cached_defaults(entry: str, config_json: str) -> dict[str, str]:
    return list_defaults(entry, json.loads(config_json))


def _blank_numbers(value: Any) -> Any:
    """Return a config with every number replaced by 0, as the key for caching its defaults.

    Most runs differ only in numbers, so they share one cache entry.
    """
    if isinstance(value, Mapping):
        return {key: _blank_numbers(item) for key, item in value.items()}
    return 0 if isinstance(value, int | float) and not isinstance(value, bool) else value


def _list_sections(config: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield a summary value, such as "set" or "list of 3", for each nested config and list of configs.

    An option is compared only among the runs that have it. Without these values, a section that is off in one
    run, or a list that is longer, would not show as a difference.
    """
    for key, value in config.items():
        if isinstance(value, Mapping) and key != "schedule":  # --schedule is the name of the shape
            yield f"{prefix}{key}", "set" if value else "{}"
            yield from _list_sections(value, f"{prefix}{key}.")
        elif isinstance(value, list) and any(isinstance(item, Mapping) for item in value):
            yield f"{prefix}{key}", f"list of {len(value)}"
