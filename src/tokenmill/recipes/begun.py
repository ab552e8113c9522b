"""Trainings that a run has begun stay the same jobs, if the defaults that the user spells out change nothing.

A written default enters a training's config as ``explicit_defaults``, and so its identity, because the input
``size`` or ``checkpoint`` might have another value. Once that input exists, it is known whether it does.

Likewise a run that began with the folder of a model in the Hub's cache keeps it when the same name leads to
the Hub's URL of the same commit.
"""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.checkpoint_index import INDEX_NAME, list_steps, read_index, state_of, step_folder
from tokenmill.errors import FormatError, InputError
from tokenmill.executors.graph import Node, lay_out
from tokenmill.executors.inputs.model_names import describe_commit
from tokenmill.executors.job import Job, Recipe
from tokenmill.executors.ledger import input_files
from tokenmill.executors.ports import role_of_entry
from tokenmill.executors.record.files import is_job, is_run
from tokenmill.executors.run_state import read_run
from tokenmill.recipes.robots import keep_begun_without_robots

__all__ = ["keep_begun_trainings"]

_KEY = "explicit_defaults"


def keep_begun_trainings(recipe: Recipe, run_dir: str) -> Recipe:
    """Return the recipe without those explicit defaults that would only make a run repeat its training."""
    run_url = storage.absolute(run_dir)
    recipe = keep_begun_without_robots(_with_begun_snapshots(recipe, run_url), run_url)
    for job in recipe.in_order():
        if (options := _training_options(job)) is None or _KEY not in options:
            continue
        from tokenmill.models.continued import is_model_pin  # deferred: few runs get here

        # The release before the model's defaults were pinned had the other pins already.
        of_size = [key for key in options[_KEY] if not is_model_pin(key)]
        for kept in ([], of_size) if of_size else ([],):
            plain = replace(
                job, config=_with_pins(job.config, kept), former_config=_with_pins(job.former_config, kept)
            )
            other = replace(
                recipe, jobs=tuple(plain if each.name == job.name else each for each in recipe.jobs)
            )
            ours = lay_out(recipe, run_url)[job.name]
            theirs = lay_out(other, run_url)[job.name]
            if not _is_recorded(theirs) or _is_recorded(ours) or not _has_pinned_model(theirs, options):
                continue
            if kept == of_size or _changes_nothing(ours, options):
                recipe = other
                break
    return recipe


def _with_begun_snapshots(recipe: Recipe, run_url: str) -> Recipe:
    """Return the recipe with each model of the Hub as the cached folder that the run began with, if any."""
    named = {name: urls[0] for name, urls in recipe.inputs.items() if len(urls) == 1}
    named = {name: url for name, url in named.items() if storage.is_hub_model(url)}
    if not named or not is_run(run_url):
        return recipe
    begun = read_run(run_url)["recipe"]["inputs"]
    kept = {
        name: (path,)
        for name, url in named.items()
        for path in begun.get(name, ())
        if os.path.exists(path) and describe_commit(path) == describe_commit(url)
    }
    return replace(recipe, inputs={**recipe.inputs, **kept})


def _training_options(job: Job) -> Mapping[str, Any] | None:
    role = role_of_entry(job.entry)
    options = job.config.get(role.config_at) if role.config_at else job.config
    return options if role.name == "pretraining" and isinstance(options, Mapping) else None


def _with_pins(value: Any, pins: list[str]) -> Any:
    """Return a config with these explicit defaults in place of its own."""
    if not isinstance(value, Mapping):
        return value
    return {
        key: pins if key == _KEY else _with_pins(inner, pins)
        for key, inner in value.items()
        if pins or key != _KEY
    }


def _has_pinned_model(begun: Node, options: Mapping[str, Any]) -> bool:
    """Return whether the model that a training has saved has all the defaults that the user spells out."""
    from tokenmill.models.continued import continued_model, is_model_pin
    from tokenmill.models.transformer_config import TransformerConfig

    if not any(map(is_model_pin, options[_KEY])):
        return True
    root = begun.folder.at("progress")
    for step in reversed(list_steps(root)):
        with contextlib.suppress(FormatError):  # the training goes back to an earlier checkpoint too
            saved = TransformerConfig(
                **state_of(read_index(storage.join(step_folder(root, step), INDEX_NAME))).model
            )
            return continued_model(saved, 0, options) == saved
    return False  # nothing is saved, so nothing is repeated


def _is_recorded(node: Node) -> bool:
    return is_job(node.folder.url)


def _changes_nothing(node: Node, options: Mapping[str, Any]) -> bool:
    from tokenmill.training.planning.sizing import INPUT, contests_defaults  # deferred: few runs get here

    if INPUT not in node.sources:  # an optional input that is not given, or the entry has rules of its own
        return INPUT in node.job.inputs
    with contextlib.suppress(InputError):  # while the sizes are not chosen, the training has not begun either
        files = input_files(node.sources[INPUT], INPUT)
        return not contests_defaults(files[0].url, options, max(1, node.job.resources.tasks))
    return False
