"""Resolve and escape the references in a recipe.

``${jobs.JOB.KEY}`` is a copy of another job's value, and ``${inputs.NAME}`` is the path of a recipe input.
``recipes.loading`` resolves both. Code that generates recipes escapes literal text, as ``$${inputs.NAME}``.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.config import yaml_values
from tokenmill.config.values import Place, unknown
from tokenmill.errors import ConfigError
from tokenmill.executors.references.finder import input_url
from tokenmill.recipes.draft import Inputs, Jobs, RecipeDraft

_INPUT_REFERENCE_START = re.compile(r"\$\{inputs?\b")
_ESCAPING_DOLLAR = re.compile(r"\$(?=\$\{inputs?\b)")


class Reference(str):
    """A string that is an intended reference, which ``escape_references`` leaves as it is."""

    __slots__ = ()


def escape_references(value: Any) -> Any:
    """Return a copy of a value in which each ``${inputs.…}`` is escaped by a second dollar sign.

    Raises:
        ConfigError: a whole text has the form ``${jobs.…}``, which has no escape.
    """
    if type(value) is str and re.fullmatch(r"\$\{jobs\..*\}", value):
        raise ConfigError(
            "this text would be read as a ${jobs.…} reference in a recipe", got=value, fix="change the text"
        )
    if isinstance(value, Mapping):
        return {key: escape_references(item) for key, item in value.items()}
    if isinstance(value, list):
        return [escape_references(item) for item in value]
    return _INPUT_REFERENCE_START.sub(r"$\g<0>", value) if type(value) is str else value


def resolve_job_references(value: Any, jobs: Jobs, place: Place, trail: tuple[str, ...] = ()) -> Any:
    """Return a copy of a value in which every ``${jobs.JOB.KEY…}`` is replaced by its target.

    Args:
        value: any part of a recipe.
        jobs: the jobs in which the targets are searched.
        place: the place of the value, for errors.
        trail: the references that led here; one that recurs is a cycle.

    Raises:
        ConfigError: a target does not exist, or references form a cycle.
    """
    if isinstance(value, Mapping):
        return {key: resolve_job_references(item, jobs, place.at(key), trail) for key, item in value.items()}
    if isinstance(value, list):
        return [
            resolve_job_references(item, jobs, place.at(index), trail) for index, item in enumerate(value)
        ]
    match = re.fullmatch(r"\$\{jobs\.(.*)\}", value) if isinstance(value, str) else None
    if not match:
        return value
    if value in trail:
        raise ConfigError(
            "the references between values form a cycle", where=str(place), got=" -> ".join([*trail, value])
        )
    target: Any = jobs
    path, has_fallback, fallback = match[1].partition(":-")
    for depth, key in enumerate(path.split(".")):
        known = target if isinstance(target, Mapping) else {}
        # The fallback after ":-" covers a missing key, but not a missing job (depth 0).
        if key not in known and has_fallback and depth:
            return yaml_values.parse_value(fallback, str(place))
        if key not in known:
            raise unknown("key", key, known, f"{place}, {value}")
        target = known[key]
    return resolve_job_references(target, jobs, place, (*trail, value))


def resolve_input_references(draft: RecipeDraft) -> RecipeDraft:
    """Replace every ``${inputs.NAME}`` in the jobs by the path of that recipe input.

    Raises:
        ConfigError: there is no such input, it has several paths, or the reference is only a part of a text.
    """
    return replace(draft, jobs=_with_paths(draft.jobs, draft.inputs, draft.place.at("jobs")))


def _with_paths(value: Any, inputs: Inputs, place: Place) -> Any:
    if isinstance(value, Mapping):
        return {key: _with_paths(item, inputs, place.at(key)) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_paths(item, inputs, place.at(index)) for index, item in enumerate(value)]
    if not isinstance(value, str):
        return value
    # In a text without an unescaped reference, only remove the extra dollar signs of the escapes.
    if not re.search(r"(?<!\$)\$\{inputs?\b", value):
        return _ESCAPING_DOLLAR.sub("", value)
    if not (match := re.fullmatch(r"\$\{inputs\.(.*)\}", value)):
        raise ConfigError(
            "a reference to an input is malformed, or is only part of a longer string",
            where=str(place),
            expected="${inputs.NAME} and nothing else",
            got=value,
        )
    if match[1] not in inputs:
        raise unknown("input", match[1], inputs, place)
    path = inputs[match[1]]
    if path in ((), ""):  # an optional input that is not given
        return ""
    if isinstance(path, tuple):
        raise ConfigError(
            "the referenced input is a list of paths, but one path is needed", where=str(place), got=value
        )
    # A required input that is not given (None) leaves the reference as it is.
    return input_url(str(path)) if path is not None else value
