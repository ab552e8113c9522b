"""Trainings that a run has begun stay the same jobs, if the defaults that the user spells out change nothing.

A written default enters a training's config as ``explicit_defaults``, and so its identity, because the input
``size`` might choose another value. Once that input exists, it is known whether it does.
"""

import contextlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.executors.graph import Node, lay_out
from tokenmill.executors.job import Job, Recipe
from tokenmill.executors.ledger import input_files
from tokenmill.executors.ports import role_of_entry

__all__ = ["keep_begun_trainings"]

_KEY = "explicit_defaults"


def keep_begun_trainings(recipe: Recipe, run_dir: str) -> Recipe:
    """Return the recipe without those explicit defaults that would only make a run repeat its training."""
    run_url = storage.absolute(run_dir)
    for job in recipe.in_order():
        if (options := _training_options(job)) is None or _KEY not in options:
            continue
        plain = replace(job, config=_without_key(job.config), former_config=_without_key(job.former_config))
        other = replace(recipe, jobs=tuple(plain if each.name == job.name else each for each in recipe.jobs))
        ours = lay_out(recipe, run_url)[job.name]
        theirs = lay_out(other, run_url)[job.name]
        if _is_recorded(theirs) and not _is_recorded(ours) and _changes_nothing(ours, options):
            recipe = other
    return recipe


def _training_options(job: Job) -> Mapping[str, Any] | None:
    role = role_of_entry(job.entry)
    options = job.config.get(role.config_at) if role.config_at else job.config
    return options if role.name == "pretraining" and isinstance(options, Mapping) else None


def _without_key(value: Any) -> Any:
    if not isinstance(value, Mapping):
        return value
    return {key: _without_key(inner) for key, inner in value.items() if key != _KEY}


def _is_recorded(node: Node) -> bool:
    return storage.exists(node.folder.at("job.yaml"))


def _changes_nothing(node: Node, options: Mapping[str, Any]) -> bool:
    from tokenmill.training.planning.sizing import INPUT, contests_defaults  # deferred: few runs get here

    if INPUT not in node.sources:  # an optional input that is not given
        return True
    with contextlib.suppress(InputError):  # while the sizes are not chosen, the training has not begun either
        files = input_files(node.sources[INPUT], INPUT)
        return not contests_defaults(files[0].url, options, max(1, node.job.resources.tasks))
    return False
