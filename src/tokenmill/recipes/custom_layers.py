"""Allow, import and check the custom layer classes that a recipe's models use.

Importing a module runs its code, so a job may import only the modules in its ``allow_modules``. Naming a
class in a recipe allows that class's module for every job of the recipe. ``recipes.stages`` runs the passes,
and ``api.estimates`` checks the layers that existing checkpoints need.
"""

import json
import shlex
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.config.allowed_code import allow_imports, is_among
from tokenmill.config.values import Place, check_value, wrong_value
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.recipes.draft import RecipeDraft
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, State, read_index, state_of
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import MODEL_INPUTS, role_of_entry

_MODEL_KEYS = ("model", "model_changes")
_LAYER_KEYS = ("mixer", "feed_forward", "norm", "module")


def complete_custom_layers(draft: RecipeDraft) -> RecipeDraft:
    """Allow and import the custom layers of all models, check their options, and write out the defaults.

    The defaults thereby enter job identities and checkpoints, so a model stays the same if its class later
    changes a default.

    Raises:
        ConfigError: a class is missing or is not a layer, or an option is wrong.
    """
    for name, job in draft.jobs.items():
        place = draft.place.at("jobs", name)
        modules = check_value(list[str], job.get("allow_modules", []), place.at("allow_modules"))
        allow_imports(modules)
        config = _complete_layers(job.get("config"), place.at("config"), modules)
        if modules:
            draft = draft.with_job(name, {**job, "config": config or {}, "allow_modules": modules})
    return draft


def share_allowed_code(draft: RecipeDraft) -> RecipeDraft:
    """Give every job the union of all ``allow_modules``, since jobs load each other's checkpoints."""
    modules = sorted({module for job in draft.jobs.values() for module in job.get("allow_modules", ())})
    if not modules:
        return draft
    return replace(draft, jobs={name: {**job, "allow_modules": modules} for name, job in draft.jobs.items()})


def check_stored_layers(
    recipe: Recipe, job: Job, origins: Mapping[str, InputOrigin], *, has_file: bool
) -> None:
    """Check that a job may import the custom layers that its existing input checkpoints need.

    Only the job's own ``allow_modules`` count, because the job's process will not have the imports of this
    process.

    Args:
        recipe: the job's recipe.
        job: a job that is yet to run.
        origins: the origin of each of the job's inputs.
        has_file: whether the user named a recipe. If not, the recipe is that of ``tokenmill evaluate``, and
            the error suggests its flag ``--allow-module``.

    Raises:
        ConfigError: the job is not allowed to import the module of a layer, or that module has changed.
    """
    if not job.kind.is_built_in and not role_of_entry(job.entry).name:
        return  # a custom entry may not load the model, or may pass its own permission to ``load_model``
    for key in MODEL_INPUTS:
        state = _stored_state(origins[key]) if key in origins else None
        if state is None:
            continue
        # deferred: few recipes get here
        from tokenmill.models.layers.named import check_layer_code, layer_classes

        module_by_class = {name: name.rpartition(".")[0] for name in layer_classes(state.model).values()}
        has_remote_code = (state.model.get("transformers") or {}).get("code")
        remote_module = _find_remote_module(state) if has_remote_code else ""
        if remote_module:
            module_by_class["the remote code that it came with"] = remote_module
        missing = {
            name: module
            for name, module in module_by_class.items()
            if not is_among(module, job.allow_modules)
        }
        if missing:
            modules = sorted(set(missing.values()))
            raise ConfigError(
                f"the model needs {', '.join(missing)}, whose code you have not allowed",
                where=f"job {job.name}, input {key}",
                expected=f"permission to import {', '.join(modules)}, which runs that code",
                fix=f"if you trust it: {_suggest_permission(recipe, job, modules, has_file=has_file)}",
            )
        check_layer_code(state, f"the model in {origins[key].name}")


def _find_remote_module(state: State) -> str:
    """Return the module name of the remote code that a stored ``transformers`` model came with."""
    from tokenmill.models.whole.kinds import remote_module  # deferred: few recipes get here

    return remote_module(json.loads(state.model["transformers"]["config"]))


def _stored_state(origin: InputOrigin) -> State | None:
    """Return the state in the index of an input's checkpoint, or None if there is no readable index."""
    try:
        urls = [url for name, url in origin.files().items() if name.rpartition("/")[2] == INDEX_NAME]
        return state_of(read_index(urls[0])) if urls else None
    except TokenmillError:  # the job that reads a damaged model reports it in full
        return None


def _suggest_permission(recipe: Recipe, job: Job, modules: list[str], *, has_file: bool) -> str:
    """Return the flags and the Python argument that would allow a job to import ``modules``."""
    listed = sorted({*job.allow_modules, *modules})
    if not has_file:
        flags = " ".join(f"--allow-module {module}" for module in modules)
        return f"{flags}; in Python, allow_modules={json.dumps(listed)}"
    sweep_job = recipe.sweep.jobs.get(job.name) if recipe.sweep else None
    key = f"jobs.{sweep_job.origin if sweep_job else job.name}.allow_modules"
    override = shlex.quote(f"{key}=[{','.join(listed)}]")
    return f"--set {override}; in Python, the override {json.dumps({key: listed})}"


def _complete_layers(value: Any, place: Place, modules: list[str]) -> Any:
    """Return a part of a config with the defaults of its custom layers written out.

    The modules of these layers are appended to ``modules``.
    """
    is_layer = place.path[-1] in _LAYER_KEYS and place.path[-2] in _MODEL_KEYS
    # A dot marks the name of a custom class, MODULE.CLASS.
    if is_layer and isinstance(value, str) and "." in value:
        raise wrong_value(value, "a mapping", place, f"write {{kind: {value}}}")
    if not isinstance(value, Mapping):
        return value
    if not (is_layer and "." in str(value.get("kind"))):
        return {key: _complete_layers(item, place.at(key), modules) for key, item in value.items()}
    from tokenmill.models.layers.named import build_layer, describe_layer  # deferred: few recipes get here

    modules.append(str(value["kind"]).rpartition(".")[0])
    allow_imports(modules)
    return {"kind": value["kind"], **describe_layer(build_layer(place.path[-1], value, place))}
