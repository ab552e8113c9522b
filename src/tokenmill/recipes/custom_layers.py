"""Custom layers in a recipe: naming a class allows its module, for every job of that recipe."""

import json
import shlex
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.checkpoint.index import INDEX_NAME, State, read_index, state_of
from tokenmill.config.allowed_code import allow_imports, is_among
from tokenmill.config.values import Place, check_value, wrong_value
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.recipes.draft import RecipeDraft
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import MODEL_INPUTS, role_of_entry

__all__ = ["check_stored_layers", "complete_custom_layers", "share_allowed_code"]

_MODEL_KEYS = ("model", "model_changes")
_LAYER_KEYS = ("mixer", "feed_forward", "norm", "module")


def complete_custom_layers(draft: RecipeDraft) -> RecipeDraft:
    """Allow and import the custom layers of all models, check their options, and write out the defaults.

    With its defaults in job identities and checkpoints, a model stays the same when a class changes them.

    Raises:
        ConfigError: a class is missing or is no layer, or an option is wrong.
    """
    for name, job in draft.jobs.items():
        place = draft.place.at("jobs", name)
        modules = check_value(list[str], job.get("allow_modules", []), place.at("allow_modules"))
        allow_imports(modules)
        config = _complete(job.get("config"), place.at("config"), modules)
        if modules:
            draft = draft.with_job(name, {**job, "config": config or {}, "allow_modules": modules})
    return draft


def share_allowed_code(draft: RecipeDraft) -> RecipeDraft:
    """Allow each job what any job is allowed, since a job loads the checkpoints of the jobs before it."""
    modules = sorted({module for job in draft.jobs.values() for module in job.get("allow_modules", ())})
    if not modules:
        return draft
    return replace(draft, jobs={name: {**job, "allow_modules": modules} for name, job in draft.jobs.items()})


def check_stored_layers(
    recipe: Recipe, job: Job, origins: Mapping[str, InputOrigin], *, has_file: bool
) -> list[str]:
    """Check the custom layers of a job's checkpoints that exist; return warnings of changed code.

    Only the job's own permission counts: its process has not imported what this one has.

    Args:
        recipe: the job's recipe.
        job: a job that is yet to run.
        origins: those of its inputs.
        has_file: the user has named a recipe; else it is that of ``evaluate``, which has its own option.

    Raises:
        ConfigError: the job is not allowed the module of a layer.
    """
    if not job.kind.is_built_in and not role_of_entry(job.entry).name:
        return []  # it may not load the model, or may pass its own permission to ``load_model``
    warnings = []
    for key in MODEL_INPUTS:
        if key not in origins or (state := _stored_state(origins[key])) is None:
            continue
        from tokenmill.models.layers.named import changed_code_warning, layer_classes  # deferred, as below

        needed = {name: name.rpartition(".")[0] for name in layer_classes(state.model).values()}
        if remote := (state.model.get("transformers") or {}).get("code") and _find_remote_module(state):
            needed["the remote code that it came with"] = remote
        missing = {name: module for name, module in needed.items() if not is_among(module, job.allow_modules)}
        if missing:
            modules = sorted(set(missing.values()))
            raise ConfigError(
                f"the model needs {', '.join(missing)}, whose code you have not allowed",
                where=f"job {job.name}, input {key}",
                expected=f"permission to import {', '.join(modules)}, which runs it",
                fix=f"if you trust it: {_permission(recipe, job, modules, has_file=has_file)}",
            )
        warnings.append(changed_code_warning(state, f"the model in {origins[key].name}"))
    return [warning for warning in warnings if warning]


def _find_remote_module(state: State) -> str:
    from tokenmill.models.whole.kinds import remote_module  # deferred: few recipes get here

    return remote_module(json.loads(state.model["transformers"]["config"]))


def _stored_state(origin: InputOrigin) -> State | None:
    try:
        urls = [url for name, url in origin.files().items() if name.rpartition("/")[2] == INDEX_NAME]
        return state_of(read_index(urls[0])) if urls else None
    except TokenmillError:  # the job that reads a damaged model reports it in full
        return None


def _permission(recipe: Recipe, job: Job, modules: list[str], *, has_file: bool) -> str:
    """Return what to type so that a job is allowed some more modules."""
    listed = sorted({*job.allow_modules, *modules})
    if not has_file:
        flags = " ".join(f"--allow-module {module}" for module in modules)
        return f"{flags}; in Python, allow_modules={json.dumps(listed)}"
    swept = recipe.sweep.jobs.get(job.name) if recipe.sweep else None
    key = f"jobs.{swept.origin if swept else job.name}.allow_modules"
    override = shlex.quote(f"{key}=[{','.join(listed)}]")
    return f"--set {override}; in Python, the override {json.dumps({key: listed})}"


def _complete(value: Any, place: Place, modules: list[str]) -> Any:
    """Return a part of a config with its layers completed, and append their modules to ``modules``."""
    is_layer = place.path[-1] in _LAYER_KEYS and place.path[-2] in _MODEL_KEYS
    if is_layer and isinstance(value, str) and "." in value:
        raise wrong_value(value, "a mapping", place, f"write {{kind: {value}}}")
    if not isinstance(value, Mapping):
        return value
    if not (is_layer and "." in str(value.get("kind"))):
        return {key: _complete(item, place.at(key), modules) for key, item in value.items()}
    from tokenmill.models.layers.named import build_layer, describe_layer  # deferred: few recipes get here

    modules.append(str(value["kind"]).rpartition(".")[0])
    allow_imports(modules)
    return {"kind": value["kind"], **describe_layer(build_layer(place.path[-1], value, place))}
