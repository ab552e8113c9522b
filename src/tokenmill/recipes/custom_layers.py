"""Custom layers in a recipe: naming a class allows its module, for every job of that recipe."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.allowed_code import allow_imports
from tokenmill.recipes.draft import RecipeDraft
from tokenmill.values import Place, check_value, plain

__all__ = ["complete_custom_layers", "share_allowed_code"]

_MODEL_KEYS = ("model", "model_changes")
_LAYER_KEYS = ("mixer", "feed_forward", "norm")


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


def _complete(value: Any, place: Place, modules: list[str]) -> Any:
    """Return a part of a config with its layers completed, and append their modules to ``modules``."""
    if not isinstance(value, Mapping):
        return value
    is_layer = place.path[-1] in _LAYER_KEYS and place.path[-2] in _MODEL_KEYS
    if not (is_layer and "." in str(value.get("kind"))):
        return {key: _complete(item, place.at(key), modules) for key, item in value.items()}
    from tokenmill.models.layers.named import build_layer  # deferred: few recipes get here

    modules.append(str(value["kind"]).rpartition(".")[0])
    allow_imports(modules)
    return {"kind": value["kind"], **plain(build_layer(place.path[-1], value, place))}
