"""Expand the paths that users type: ``~``, ``$VAR``, and the names of datasets on the Hub.

``recipes.stages`` runs the passes. ``api.saved_command`` also expands the overrides that it saves, so that a
run can be resumed from another shell.
"""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.config import values, yaml_values
from tokenmill.config.values import Place
from tokenmill.config.yaml_values import Override
from tokenmill.errors import InputError
from tokenmill.executors.references.data_names import resolve_dataset
from tokenmill.executors.references.finder import input_home
from tokenmill.executors.references.shell_paths import expand_path
from tokenmill.recipes.draft import Jobs, RecipeDraft, paths_of
from tokenmill.recipes.external_models import import_encoders, list_model_sources
from tokenmill.recipes.given_tokenizer import replacing_inputs
from tokenmill.run_folder.jobs.ports import NAMED_INPUTS, RESUME_INPUT, is_built_in
from tokenmill.run_folder.listing import samples

_FOLDER_OPTIONS = ("folder", "weights_folder")
"""The options of built-in entries that hold a path, besides all that end in ``_path``."""


def expand_paths(draft: RecipeDraft) -> RecipeDraft:
    """Expand ``~`` and variables in the inputs, and in the options that hold paths.

    Raises:
        InputError: the inputs must exist, and a variable is not set.
    """
    try:
        sections = {
            key: _expand(getattr(draft, key), (key,), draft.jobs, draft.place.at(key))
            for key in ("inputs", "jobs", "benchmarks", "new_tokens")
        }
        pending = tuple(_expand_override(override, draft.jobs) for override in draft.pending_overrides)
    except InputError:
        if draft.need_inputs:
            raise
        return draft
    return replace(draft, pending_overrides=pending, **sections)


def pin_paths(url: str, overrides: Sequence[str]) -> tuple[Override, ...]:
    """Expand the paths in a recipe's overrides, so that they mean the same in any later shell.

    If an input in the file has a variable and no override names that input, an override is added for it.

    Raises:
        InputError: a variable in an override is not set.
    """
    file = yaml_values.load_yaml(url).mapping
    inputs = file["inputs"] if isinstance(file.get("inputs"), Mapping) else {}
    parsed = yaml_values.parse_overrides(overrides)
    overridden_keys = {override.key.removeprefix("sweep.") for override in parsed}
    added = []
    for name, value in inputs.items():
        if not overridden_keys.isdisjoint({"inputs", f"inputs.{name}"}):
            continue
        with contextlib.suppress(InputError):  # loading reports it, with the line of the file
            expanded = _expand(value, ("inputs", name), {}, Place(url))
            if expanded != value:
                added.append(Override.from_value(f"inputs.{name}", expanded))
    return (*added, *expand_override_paths(url, parsed))


def expand_override_paths(url: str, overrides: Sequence[Override]) -> list[Override]:
    """Return overrides, which have full keys, with their paths expanded.

    Raises InputError if a variable is not set.
    """
    jobs = yaml_values.load_yaml(url).mapping.get("jobs")
    return [_expand_override(override, jobs if isinstance(jobs, Mapping) else {}) for override in overrides]


def _expand_override(override: Override, jobs: Jobs) -> Override:
    keys = override.path[1:] if override.path[0] == "sweep" else override.path
    value = _expand(override.value, keys, jobs, Place(override.origin))
    if value == override.value:
        return override
    return Override.from_value(override.key, value).with_merge(override.is_merge)


def _expand(value: Any, keys: values.Path, jobs: Jobs, place: Place) -> Any:
    """Return a recipe's value at the path ``keys``, with all file paths in it expanded."""
    if isinstance(value, Mapping):
        return {key: _expand(item, (*keys, str(key)), jobs, place.at(key)) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(_expand(item, keys, jobs, place.at(index)) for index, item in enumerate(value))
    if not isinstance(value, str) or not keys or not _holds_path(keys, jobs):
        return value
    if keys[0] in ("jobs", "new_tokens") and value.startswith("~/") and "$" not in value:
        # Stored jobs have such a path in their identities as it was typed, and ``storage`` can read it.
        return value
    return expand_path(value, str(place))


def _holds_path(keys: values.Path, jobs: Jobs) -> bool:
    if keys[0] == "inputs" or keys == ("benchmarks", "tasks"):
        return True
    if "options" in keys:  # these go to the user's own code, which may mean the variables of its node
        return False
    if keys[0] == "jobs" and keys[-1] in _FOLDER_OPTIONS:
        job = jobs.get(keys[1])
        return isinstance(job, Mapping) and is_built_in(str(job.get("entry")))
    return keys[-1].endswith("_path")


def resolve_data_names(draft: RecipeDraft) -> RecipeDraft:
    """Replace the name or web page of each Hub dataset among the recipe's inputs with its URL.

    Raises:
        InputError: a name is neither a path nor on the Hub, or a sample is given as a model.
    """
    if not draft.need_inputs:
        return draft
    with_encoders = import_encoders(draft)  # this marks the inputs that hold the model of a block `encoder`
    model_inputs = {source for key in NAMED_INPUTS for source in with_encoders.sources_of(key)}
    model_inputs.update(replacing_inputs(draft.jobs, draft.inputs), list_model_sources(draft))
    model_inputs.update(draft.sources_of(RESUME_INPUT))
    read_inputs = {str(source) for job in draft.jobs for source in draft.inputs_of(job).values()}
    for name, value in draft.inputs.items():
        where = str(draft.place.at("inputs", name))
        if name in model_inputs and any(text.startswith(samples.SCHEME) for text in paths_of(value)):
            fix = "name a model on the Hub, such as HuggingFaceTB/SmolLM2-135M-Instruct"
            raise InputError("sample:// provides data, not a model or a tokenizer", where=where, fix=fix)
        if name in read_inputs - model_inputs:
            urls = [resolve_dataset(text, name, where, input_home()) for text in paths_of(value)]
            draft = draft.with_paths(name, urls)
    return draft
