"""Apply a recipe's overrides (``--set KEY=VALUE``), and report those that may be mistakes.

``recipes.loading`` and the passes call this module. An override may not create a job or an input (except
``custom_filter`` and the checkpoint to resume from), so a typo is an error. An override that a later one
replaces gets a note. An override of a job that a pass has yet to add stays *pending* until that job exists.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.config.differences import flatten
from tokenmill.config.values import unknown
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.errors import ConfigError
from tokenmill.recipes.corpus.shared_text import COUNTS_SUFFIX
from tokenmill.recipes.custom_filter import add_filter_job
from tokenmill.recipes.draft import RecipeDraft
from tokenmill.recipes.listed_inputs import may_be_added_for_list
from tokenmill.recipes.references import resolve_job_references
from tokenmill.recipes.samplers import SAMPLER_JOB
from tokenmill.run_folder.jobs.ports import RESUME_INPUT

ROBOTS_JOBS = ("robots_records", "robots_index")
"""The jobs that the input ``robots_txt`` adds. Their pass runs after the others that add jobs."""
CHECK_JOBS = ("_ngrams", "_matches", "_earlier_links")
"""The endings of the names of the jobs that check duplicates. They are added after the robots.txt jobs."""
RECIPE_KEYS = (
    "name",
    "inputs",
    "jobs",
    "secrets",
    "benchmarks",
    "budget",
    "new_tokens",
    "sweep",
    "tracking",
)
LANGUAGE_KEY = ("language",)
"""The path of the top-level option ``language``, which exists only in recipes whose file has it.

In other recipes, and at the start of a longer key, the word is part of a short key, such as the name of a job
or of a block.
"""
_WITHOUT_SECTION = {
    "benchmarks": "after the run: tokenmill evaluate RUN --suite NAME",
    "budget": "the recipe chat-model has a budget, and own-model takes --minutes N; other training recipes "
    "take --steps N, and `tokenmill plan` estimates their time",
}
"""The advice for an override of a section that the recipe lacks, by the section's name."""


def apply_overrides(
    values: yaml_values.Values, overrides: Sequence[str]
) -> tuple[yaml_values.Values, tuple[Override, ...]]:
    """Apply overrides to the values of a recipe file.

    Returns:
        The changed values, and the pending overrides, which may name a job that a pass will add.

    Raises:
        ConfigError: an override is malformed, or names a section, a job or an input that the recipe lacks.
    """
    parsed = parse_overrides(overrides)
    values = add_filter_job(values, parsed)
    pending = tuple(override for override in parsed if _may_name_added_job(override.path, values.mapping))
    ready = [override for override in parsed if override not in pending]
    _check_overrides(values.mapping, ready)
    return yaml_values.override(values, ready), pending


def apply_pending_overrides(
    draft: RecipeDraft, later: tuple[str, ...] = ROBOTS_JOBS + CHECK_JOBS
) -> RecipeDraft:
    """Apply the overrides of the jobs that ``benchmarks``, a sampler or a list of inputs has added.

    The overrides of the jobs whose names end in one of ``later`` stay pending.

    Raises:
        ConfigError: an override names a job that still does not exist.
    """
    still_pending = tuple(
        override for override in draft.pending_overrides if str(override.path[1]).endswith(later)
    )
    ready = [override for override in draft.pending_overrides if override not in still_pending]
    if not ready:
        return draft
    _check_overrides({"jobs": draft.jobs}, ready)
    # Added jobs share some of their mappings. Resolving copies them, so an override changes only one job.
    place = draft.place.at("jobs")
    jobs = resolve_job_references(draft.jobs, draft.jobs, place)
    values = yaml_values.override(yaml_values.Values({"jobs": jobs}, draft.place), ready)
    jobs = values.mapping["jobs"]
    for name, job in jobs.items():
        if not isinstance(job, Mapping):
            raise ConfigError(
                "a job must be a mapping of keys", where=str(values.place.at("jobs", name)), got=repr(job)
            )
    jobs = resolve_job_references(jobs, jobs, values.place.at("jobs"))
    return replace(draft, jobs=jobs, place=values.place, pending_overrides=still_pending)


def refuse_unused_minutes(draft: RecipeDraft) -> RecipeDraft:
    """Reject an override of ``minutes`` for a sizing job that also has ``gpu_hours`` or ``flops``.

    The job's config cannot detect this conflict if the minutes equal their default.

    Raises:
        ConfigError: there is such an override.
    """
    for name, job in draft.jobs.items():
        minutes_overrides = [
            override for keys, override in find_job_overrides(draft, name) if keys == ("config", "minutes")
        ]
        if not minutes_overrides:
            continue
        other_budgets = [key for key in ("gpu_hours", "flops") if (job.get("config") or {}).get(key)]
        if other_budgets and draft.role_of(name) == "size":
            raise ConfigError(
                "several budgets are given",
                where=minutes_overrides[0].origin,
                expected="one of minutes, gpu_hours and flops",
                got=f"minutes and {other_budgets[0]}",
                fix=f"remove this override; for GPU time, use --set jobs.{name}.config.gpu_hours=HOURS",
            )
    return draft


def find_job_overrides(draft: RecipeDraft, job: str) -> Iterator[tuple[config_values.Path, Override]]:
    """Yield each key path that an override sets in a job, relative to the job, with the override."""
    for override in draft.overrides:
        for keys, _ in flatten(override.value, override.path):
            path = tuple(map(str, keys))
            if path[:2] == ("jobs", job):
                yield path[2:], override


def describe_side_effects(values: yaml_values.Values, text: str) -> list[str]:
    """Return notes on what an override changes in a recipe file beyond the key that it names."""
    override = Override.parse(text)
    notes = []
    if keys := yaml_values.dropped_keys(values, override):
        notes.append(
            f"--set {override.key}={{…}} drops the recipe's {', '.join(keys)}; to keep them: "
            f"{override.with_merge(True).option}"
        )
    if aliases := _find_aliases(values.mapping, override.path[:-1]):
        notes.append(
            f"{override.origin} also changes {', '.join(aliases)}, through a YAML alias of the recipe"
        )
    return notes


def describe_lost_values(
    overrides: Sequence[str], presets: Sequence[str] = (), *, only_inputs: bool = False
) -> list[str]:
    """Return a warning for each value that one override sets and a later override replaces.

    The overrides must have full keys. ``presets`` holds the overrides behind the recipe's switches. These act
    as defaults, so replacing one causes a warning only if another preset replaces it. With
    ``only_inputs``, only a replaced input of the recipe causes a warning.

    >>> describe_lost_values(["a.b=1", "a+={c: 2}", "a.c=2"])
    []
    >>> describe_lost_values(["a.b=1", "a={c: 2}"])
    ['a.b is given twice: --set a={c: 2} replaces the value 1']
    >>> [warning] = describe_lost_values(["a.b=1", "inputs.c=x", "a.b=2", "inputs.c=y"], only_inputs=True)
    >>> warning.startswith("inputs.c is given twice")
    True
    """
    current: dict[config_values.Path, tuple[Any, Override]] = {}  # each value so far, and who set it
    warnings = []
    for override in parse_overrides(overrides):
        new = {tuple(map(str, keys)): value for keys, value in flatten(override.value, override.path)}
        # A merge replaces only the keys that it names. Any other override replaces everything below its key.
        prefixes = list(new) if override.is_merge else [override.path]
        replaced_paths = [
            path for path in current if any(path[: len(prefix)] == prefix for prefix in prefixes)
        ]
        for path in replaced_paths:
            old, earlier = current.pop(path)
            is_unchanged = path in new and new[path] == old
            if is_unchanged or (earlier in presets and override not in presets):
                continue
            if only_inputs and path[0] != "inputs":
                continue
            shown = yaml_values.format_value(old, override.origin)
            warning = f"{'.'.join(path)} is given twice: {override.origin} replaces the value {shown}"
            is_input = path[0] == "inputs" and len(path) == 2
            if is_input and isinstance(old, str) and isinstance(new.get(path), str):
                both = Override.from_value(".".join(path), [old, new[path]])
                warning += f". To read both: {both.option}"
            warnings.append(warning)
        current |= {path: (value, override) for path, value in new.items()}
    return warnings


def _find_aliases(mapping: Mapping[str, Any], path: config_values.Path) -> list[str]:
    """Return the other dotted keys that share the container at ``path`` through a YAML alias."""
    target: Any = mapping
    for key in path:
        if not isinstance(target, Mapping) or not isinstance(target.get(key), Mapping | list):
            break
        target = target[key]
    found = [keys for keys, value in _walk_mappings(mapping, ()) if value is target]
    return [".".join(keys) for keys in found if keys != path[: len(keys)]]


def _walk_mappings(value: Any, path: config_values.Path) -> Iterator[tuple[config_values.Path, Any]]:
    """Yield a value and all values nested in its mappings, with their paths. Lists are not entered."""
    yield path, value
    if isinstance(value, Mapping):
        for key, inner in value.items():
            yield from _walk_mappings(inner, (*path, str(key)))


def _may_name_added_job(path: config_values.Path, mapping: Mapping[str, Any]) -> bool:
    """Return whether an override's path names a job that is not in the file but that a pass may add."""
    is_unknown_job = path[0] == "jobs" and len(path) > 1 and path[1] not in (mapping.get("jobs") or ())
    if not is_unknown_job:
        return False
    name = str(path[1])
    is_added = (
        name.endswith((SAMPLER_JOB, COUNTS_SUFFIX, *CHECK_JOBS))
        or name in ROBOTS_JOBS
        or may_be_added_for_list(name)
    )
    return is_added or "benchmarks" in mapping


def _check_overrides(mapping: Mapping[str, Any], overrides: Sequence[Override]) -> None:
    """Refuse an override that would create a job or an input which the recipe does not have."""
    for override in overrides:
        path = override.path
        if path == LANGUAGE_KEY and path[0] in mapping:
            if not override.value_text.strip():  # an unset variable of the shell must not mean English
                raise ConfigError("no language is given", where=override.origin, fix="--set language=de")
            continue
        if path[0] not in RECIPE_KEYS:
            raise unknown("key", path[0], RECIPE_KEYS, override.origin)
        if path[0] in _WITHOUT_SECTION and path[0] not in mapping:
            fix = _WITHOUT_SECTION[path[0]]
            raise ConfigError(f"the recipe has no section {path[0]}", where=override.origin, fix=fix)
        # The name of a job or an input is the second key of the path, or a key of a merged mapping.
        known = mapping.get(path[0])
        merged = override.value if override.is_merge and isinstance(override.value, Mapping) else ()
        names = path[1:2] or merged
        for name in names:
            if (path[0], name) == ("inputs", RESUME_INPUT):  # any training job can take this input
                continue
            if path[0] in ("inputs", "jobs") and isinstance(known, Mapping) and name not in known:
                raise unknown(path[0].removesuffix("s"), str(name), known, override.origin)
