"""Combine an edited recipe file with the flags that a run has saved, for ``resume --recipe FILE``.

The run keeps its earlier flags, since the file alone may not even name the data. Where the file has been
edited since the run got it, the edited value replaces an earlier flag for the same key::

    saved file      lr: 1e-3   steps: 100
    saved flags     --lr 3e-4  --steps 500
    edited file     lr: 1e-4   steps: 100
    result          lr: 1e-4   steps: 500
"""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill import recipes, storage
from tokenmill.api.saved_command import SavedCommand, describe_command, read_command, read_file_values
from tokenmill.config import yaml_values
from tokenmill.config.values import Path as KeyPath
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.ports import RESUME_INPUT

_MISSING = object()


@dataclass(frozen=True, kw_only=True)
class EditedRecipe:
    """A run's saved command with another recipe file."""

    command: SavedCommand
    notes: tuple[str, ...]
    """A line for each earlier flag that an edit replaces or changes."""
    stopped_jobs: tuple[str, ...]
    """The jobs whose ``stop_at_step`` was edited."""
    given_jobs: tuple[str, ...]
    """The jobs whose checkpoint to resume from was edited."""


def read_edited_recipe(run_dir: str, recipe: str) -> EditedRecipe:
    """Return the run's saved command, with the file ``recipe`` in place of the saved one.

    Raises:
        ConfigError: the file cannot be read or is another recipe, or the run has not saved its command.
    """
    saved = read_command(run_dir)
    file = storage.absolute(recipes.find_recipe(recipe))
    old = read_file_values(saved).mapping
    new = yaml_values.load_yaml(file).mapping
    if old.get("name") != new.get("name"):
        raise ConfigError(
            "the file is another recipe than that of the run",
            where=f"--recipe {recipe}",
            expected=f"name: {old.get('name')}",
            got=f"name: {new.get('name')}",
            fix="check the path; if the file is an edited copy of the run's recipe, restore its name",
        )
    overrides = []
    notes = []
    for override in yaml_values.parse_overrides(saved.overrides):
        adapted = _adapt(override, old, new)
        if adapted is None:
            notes.append(f"the edit in {recipe} replaces the earlier {override.origin}")
            continue
        overrides.append(adapted)
        if adapted is not override:
            notes.append(f"the edits in {recipe} are merged into the earlier --set {override.key}")
    working_dir = saved.working_dir if os.access(saved.working_dir, os.X_OK) else os.getcwd()
    with contextlib.chdir(working_dir):
        command = replace(describe_command(file, overrides), installation=saved.installation)
    jobs = list(new["jobs"]) if isinstance(new.get("jobs"), Mapping) else []
    return EditedRecipe(
        command=command,
        notes=tuple(notes),
        stopped_jobs=tuple(job for job in jobs if _is_edited(old, new, ("jobs", job, "stop_at_step"))),
        given_jobs=tuple(job for job in jobs if _has_new_checkpoint(old, new, job)),
    )


def _adapt(override: Override, old: Mapping[str, Any], new: Mapping[str, Any]) -> Override | None:
    """Return an earlier override as far as it hides no edit of the file, or None if nothing is left of it."""
    # The first two keys name a job or an input, which may have been deleted.
    if _find(old, override.path[:2]) is not _MISSING and _find(new, override.path[:2]) is _MISSING:
        return None
    old_value = _find(old, override.path)
    new_value = _find(new, override.path)
    value = _apply_edits(override.value, old_value, new_value, is_merge=override.is_merge)
    if value == override.value:
        return override
    if not isinstance(value, Mapping):
        return None
    return Override.from_value(override.key, value).with_merge(override.is_merge)


def _apply_edits(value: Any, old: Any, new: Any, *, is_merge: bool) -> Any:
    """Return ``value`` with the changes that lead from ``old`` to ``new``.

    A value that is merged into the file hides only the keys that it has, so it needs no others.

    >>> _apply_edits({"web": 3, "code": 1}, {"web": 1}, {"web": 1, "math": 2}, is_merge=False)
    {'web': 3, 'code': 1, 'math': 2}
    """
    if old == new:
        return value
    if old is _MISSING or old is None:
        old = {}
    if value is _MISSING and isinstance(new, Mapping):
        value = {}
    if not all(isinstance(part, Mapping) for part in (value, old, new)):
        return new
    keys = value if is_merge else {**value, **new}
    edited = {
        key: _apply_edits(
            value.get(key, _MISSING), old.get(key, _MISSING), new.get(key, _MISSING), is_merge=is_merge
        )
        for key in keys
    }
    return {key: inner for key, inner in edited.items() if inner is not _MISSING}


def _find(value: Any, path: KeyPath) -> Any:
    """Return the value at a path of keys, or ``_MISSING``. An item of a list has its index or its kind."""
    for key in path:
        if isinstance(value, list):
            by_kind = {str(item.get("kind")): item for item in value if isinstance(item, Mapping)}
            value = {**dict(enumerate(value)), **by_kind}
        if not isinstance(value, Mapping):
            return _MISSING
        value = {str(name): inner for name, inner in value.items()}.get(str(key), _MISSING)
    return value


def _is_edited(old: Mapping[str, Any], new: Mapping[str, Any], path: KeyPath) -> bool:
    return bool(_find(old, path) != _find(new, path))


def _has_new_checkpoint(old: Mapping[str, Any], new: Mapping[str, Any], job: str) -> bool:
    """Return whether the edits give a job a checkpoint to resume from, or another one."""
    path = ("jobs", job, "inputs", RESUME_INPUT)
    source = _find(new, path)
    if not isinstance(source, str):
        return False
    return _is_edited(old, new, path) or _is_edited(old, new, ("inputs", source))
