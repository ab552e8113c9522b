"""Expand the short keys of ``--set``, and the option names that work in every recipe, to full keys.

A short key is a full key with some of its parts left out, but not the last: ``seed`` and ``train.seed`` both
match ``jobs.train.config.seed``. A short key that matches several keys is an error, with these exceptions.
Inputs and the options of the budget take precedence over the options of jobs. Optional jobs are ignored if
that leaves one match.

>>> values = yaml_values.parse_yaml("inputs: {checkpoint: null, documents: null}", "example")
>>> expand_overrides(values, ["documents=texts", "inputs.model=runs/base"])
['inputs.documents=texts', 'inputs.checkpoint=runs/base']
"""

import contextlib
import dataclasses
import difflib
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.config.typos import correct_typo
from tokenmill.config.values import unknown
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.errors import ConfigError
from tokenmill.recipes.benchmarks_config import BenchmarksConfig
from tokenmill.recipes.budget.config import BudgetConfig
from tokenmill.recipes.custom_filter import add_filter_job
from tokenmill.recipes.draft import read_mapping
from tokenmill.recipes.extended_jobs import complete_extended_jobs
from tokenmill.recipes.flags.key_listing import OptionKey, find_job_keys, find_keys
from tokenmill.recipes.flags.language_option import refuse_missing_language_option
from tokenmill.recipes.flags.outline import MODEL_INPUTS, RecipeOutline
from tokenmill.recipes.flags.standard import (
    RESOURCE_OPTIONS,
    STANDARD_OPTIONS,
    find_advice,
    find_standard_name,
)
from tokenmill.recipes.overrides import LANGUAGE_KEY, RECIPE_KEYS
from tokenmill.recipes.sweep.section import SweepOptions
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.ports import role_of_entry

_LEARNING_RATES = ("learning_rate", "peak_learning_rate")
_SYNONYMS = {"learning_rate": _LEARNING_RATES, "lr": ("lr", *_LEARNING_RATES)}
_MAX_SHOWN = 6


def expand_overrides(values: yaml_values.Values, overrides: Sequence[str]) -> list[Override]:
    """Return the overrides of a recipe file with their keys expanded. A full key stays as it is.

    Raises:
        ConfigError: a short key matches no key of the recipe, or several.
    """
    expanded: list[Override] = []
    for override in parse_overrides(overrides):
        path = override.path
        # The key of a swept override starts with `sweep`, and only the rest of it is expanded.
        prefix = path[:1] if _is_swept(path) else ()
        sweep_options = _names(SweepOptions)
        if prefix and len(path) == 2 and difflib.get_close_matches(path[1], sweep_options, n=1, cutoff=0.9):
            raise unknown("option of a sweep", path[1], sweep_options, override.origin)
        full = prefix + _expand(values, path[len(prefix) :], override)
        expanded.append(override.with_path(full))
        # This override may add a block whose option a later override names.
        values = preview_overrides(values, expanded[-1:])
    return expanded


def preview_overrides(values: yaml_values.Values, overrides: Sequence[str]) -> yaml_values.Values:
    """Apply the overrides of a recipe file's own jobs and sections, ignoring any errors.

    The loader reports the errors later. Overrides of inputs, of a sweep and its members, and of jobs that the
    loader adds are skipped.
    """
    parsed = parse_overrides(overrides)
    values = add_filter_job(complete_extended_jobs(values), parsed)
    for override in parsed:
        section, *rest = override.path
        is_added_job = section == "jobs" and rest and rest[0] not in read_mapping(values.mapping, "jobs")
        if section in values.mapping and section not in ("inputs", "sweep") and not is_added_job:
            with contextlib.suppress(ConfigError):
                values = yaml_values.override(values, [override])
    return values


def describe_short_keys(given: Sequence[str], expanded: Sequence[Override]) -> list[str]:
    """Return a note with the full key for each override that used a short key for a job's option."""
    notes = []
    for short, full in zip(parse_overrides(given), expanded, strict=True):
        key = short.key.removeprefix("sweep.")
        full_key = full.key.removeprefix("sweep.")
        if full_key.startswith(("jobs.", "benchmarks.")) and key not in (full_key, "budget.minutes"):
            notes.append(f"{key} is short for {full_key}")
    return notes


def find_model_input(inputs: Collection[str]) -> str:
    """Return the name of the recipe input that ``inputs.model`` means, or ``model`` if there is none."""
    return next((name for name in MODEL_INPUTS if name in inputs), "model")


def _is_swept(path: config_values.Path) -> bool:
    """Return whether a key is one that ``--sweep`` varies, and not an option of the sweep."""
    return path[0] == "sweep" and len(path) > 1 and path[1] not in _names(SweepOptions)


def _expand(values: yaml_values.Values, path: config_values.Path, override: Override) -> config_values.Path:
    """Return the full key for ``path``, which may be short."""
    outline = RecipeOutline(values)
    inputs = outline.inputs
    jobs = outline.jobs
    # Two keys work in any recipe that has a counterpart: `model` and `budget.minutes`.
    if path in (("model",), ("inputs", "model")):
        model_input = find_model_input(inputs)
        if model_input in inputs:
            return ("inputs", model_input)
    if path == ("budget", "minutes") and "budget" not in values.mapping:
        sizing_jobs = [name for name, job in jobs.items() if _is_sizing(job)]
        return ("jobs", sizing_jobs[0], "config", "minutes") if len(sizing_jobs) == 1 else path
    # A full key is kept, and a key such as `train.config.seed` only gets `jobs` in front.
    has_language = LANGUAGE_KEY[0] in values.mapping
    if path[0] in RECIPE_KEYS or (has_language and path == LANGUAGE_KEY):
        return path
    if len(path) > 1 and path[0] in jobs and path[1] in _names(Job):
        return ("jobs", *path)
    # Inputs and the options of the budget take precedence over the options of jobs.
    preferred_paths: list[tuple[str, ...]] = [("inputs", str(name)) for name in inputs]
    preferred_paths += [("budget", name) for name in _names(BudgetConfig) if "budget" in values.mapping]
    if found := [full for full in preferred_paths if full[1:] == path]:
        return found[0]
    if has_language:  # for the hint after a typo
        preferred_paths.append(LANGUAGE_KEY)
    # Otherwise search the keys of all jobs and of the section `benchmarks`.
    keys = [key for name, job in jobs.items() for key in find_job_keys(name, job)]
    if len(path) > 1 and path[0] in jobs and not any(_matches_short_key(path, key.path) for key in keys):
        # A key whose value is a reference to another job matches only if the short key names its job.
        keys += find_job_keys(path[0], jobs[path[0]], references=True)
        # Only a recipe file has `when`, so it is no field of `Job`. A custom job's option of that name wins.
        if path[1:] == ("when",) and not any(_matches_short_key(path, key.path) for key in keys):
            keys.append(OptionKey(path=("jobs", *path), is_written=False))
    if "benchmarks" in values.mapping:
        keys += [key for key in find_keys(BenchmarksConfig, None, ("benchmarks",)) if len(key.path) == 2]
    keys = [*(OptionKey(path=full, is_written=True) for full in preferred_paths), *keys]
    return _find_standard_key(outline, keys, path, override) or _choose_full_key(
        outline, keys, path, override
    )


def _find_standard_key(
    outline: RecipeOutline, keys: Sequence[OptionKey], path: config_values.Path, override: Override
) -> config_values.Path:
    """Return the key that the name of a standard option, such as TRL's ``max_length``, means.

    The path is empty if the name is not a standard option, or if it matches a key as it is.

    Raises:
        ConfigError: the name is known, but only a flag or another option does what it asks for.
    """
    if path == ("gpus",) and outline.select_jobs("training"):
        what = "resources.gpus counts the GPUs of each task, and training runs one task per GPU"
        raise ConfigError(what, where=_as_typed(override), fix=f"--gpus {override.value_text}")
    if len(path) > 1 or any(_matches_short_key(path, key.path) for key in keys):
        return ()
    [word] = path
    name = find_standard_name(word)
    flag = f"--{name} {shlex.quote(override.value_text)}"
    fix = ""
    if name in RESOURCE_OPTIONS:
        fix = f"{flag}, as in sbatch"
    elif source := {"data": outline.data_input, "model": outline.model_input}.get(name):
        return ("inputs", source)
    elif name in STANDARD_OPTIONS:
        targets = outline.find_targets(STANDARD_OPTIONS[name])
        if targets:
            key = outline.keys.get(targets[0])
            # A switch or a list is written differently as a flag than as a key, so suggest the flag.
            if len(targets) == 1 and STANDARD_OPTIONS[name].metavar and not (key and "items" in key.schema):
                return targets[0]
            fix = f"{flag}, which sets {', '.join('.'.join(target) for target in targets)}"
    if fix := fix or find_advice(word):
        raise ConfigError(f"unknown key {word!r}", where=_as_typed(override), fix=fix, tag="unknown_key")
    return ()


def _choose_full_key(
    outline: RecipeOutline, keys: Sequence[OptionKey], path: config_values.Path, override: Override
) -> config_values.Path:
    """Return the one full key that the short key ``path`` matches, or raise ConfigError."""
    keys = sorted(keys, key=lambda key: (not key.is_written, len(key.path)))  # the likely ones first
    matches = [key.path for key in keys if _matches_short_key(path, key.path)]
    # No schema knows the keys below a mapping that takes any key. So without a match, look for such a mapping
    # that matches the start of the short key, and try the longest start first.
    for length in reversed(range(1, len(path))):
        parents = [key.path for key in keys if key.is_open and _matches_short_key(path[:length], key.path)]
        matches = matches or [parent + path[length:] for parent in parents]
    refuse_missing_language_option(outline.values.mapping.get("name"), path, matches, override)
    if len(matches) == 1:
        return matches[0]
    # Optional jobs are ignored, so that they do not make a short key ambiguous.
    ignored_jobs = {("jobs", job) for job in outline.optional_jobs}
    remaining_matches = [full for full in matches if full[:2] not in ignored_jobs]
    if len(remaining_matches) == 1:
        return remaining_matches[0]
    if matches:
        more = f" and {len(matches) - _MAX_SHOWN} more" if len(matches) > _MAX_SHOWN else ""
        raise ConfigError(
            f"the key {'.'.join(path)!r} matches {len(matches)} options",
            where=_as_typed(override),
            expected=", ".join(".".join(full) for full in matches[:_MAX_SHOWN]) + more,
            fix=f"name the one that you mean, such as {_as_typed(override, matches[0])}",
        )
    is_known = any(path[0] in key.path for key in keys)
    if not is_known and difflib.get_close_matches(path[0], RECIPE_KEYS, 1, 0.8):
        raise unknown("key", path[0], RECIPE_KEYS, _as_typed(override))
    similar_keys = _find_similar_keys(keys, path)
    raise ConfigError(
        f"unknown key {'.'.join(path)!r}",
        where=_as_typed(override),
        expected=f"an input, an option of a job, or a full key below {', '.join(RECIPE_KEYS)}",
        fix=(
            f"did you mean {' or '.join(repr('.'.join(full)) for full in similar_keys)}? "
            if similar_keys
            else ""
        )
        + "`tokenmill fields RECIPE JOB` lists the options",
        tag="unknown_key",
    )


def _matches_short_key(short: config_values.Path, full: config_values.Path) -> bool:
    """Return whether a short key has a full key's last part, and some of its other parts in order."""
    # `in` consumes the iterator, so the parts must occur in this order.
    remaining = iter(full[:-1])
    return full[-1] in _SYNONYMS.get(short[-1], short[-1:]) and all(part in remaining for part in short[:-1])


def _find_similar_keys(keys: Sequence[OptionKey], path: config_values.Path) -> list[config_values.Path]:
    """Return up to three full keys that a misspelt or abbreviated key may mean."""
    word = path[-1].replace("-", "_").removesuffix("_limit")
    inputs = {key.path[-1] for key in keys if key.path[0] == "inputs"}
    meant = correct_typo(word, inputs) or correct_typo(word, {key.path[-1] for key in keys})
    near = [key.path for key in keys if f"_{word}_" in f"_{key.path[-1]}_"]
    near += [key.path for key in keys if key.path[-1] == meant]
    # Inputs, and keys that contain the first typed part, come first.
    return sorted(dict.fromkeys(near), key=lambda full: full[0] != "inputs" and path[0] not in full)[:3]


def _is_sizing(job: Mapping[str, Any]) -> bool:
    """Return whether a job is a sizing job whose config is not a reference to another job's config."""
    return not isinstance(job.get("config"), str) and role_of_entry(str(job.get("entry"))).name == "size"


def _names(cls: type[Any]) -> list[str]:
    return [item.name for item in dataclasses.fields(cls)]


def _as_typed(override: Override, other: config_values.Path = ()) -> str:
    """Format an override as a command-line option, with the key ``other`` if that is given."""
    path = override.path
    if _is_swept(path) and isinstance(override.value, list):
        items = ",".join(yaml_values.format_value(item, override.origin) for item in override.value)
        return "--sweep " + shlex.quote(f"{'.'.join(other or path[1:])}={items}")
    return override.with_path(other or path).option
