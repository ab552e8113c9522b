"""The recorded choices that keep a run from repeating its work: how each is found, and how it is applied.

- The path of a shipped input is part of identities, and changes with the installation.
- A model of the Hub has one identity as a folder in the cache, and another as the URL of the same commit.
- A written default enters a training's config as ``explicit_defaults`` (its pins), and so its identity,
  because the input ``size`` or ``checkpoint`` might have another value. Once that input exists, it is known
  whether it does.
"""

import contextlib
import logging
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.checkpoint.index import INDEX_NAME, list_steps, read_index, state_of, step_folder
from tokenmill.config.yaml_values import Override
from tokenmill.errors import FormatError, InputError
from tokenmill.inputs.finder import input_home
from tokenmill.inputs.model_names import describe_commit
from tokenmill.recipes.robots import FOUND_INPUT, is_without_robots
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.ledger import input_files
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.run_folder.record.fields import RunChoices

__all__: list[str] = []

_KEY = "explicit_defaults"
_log = logging.getLogger("tokenmill.driver")


def update_choices(
    choices: RunChoices, recipe: Recipe, overrides: Sequence[Override], run_url: str
) -> RunChoices:
    """Return the choices that a run has once it is given a recipe."""
    nodes = lay_out(recipe, run_url).values()
    unwritten = _select_unwritten_inputs(recipe, overrides)
    shipped = {name: url for name, url in unwritten.items() if is_in_installation(url)}
    without_robots: set[str] = set()
    if FOUND_INPUT not in recipe.inputs and (choices.without_robots or not is_run(run_url)):
        without_robots = {*choices.without_robots, *list_without_robots(nodes)}
    return replace(
        choices,
        shipped_inputs={**choices.shipped_inputs, **shipped},
        without_robots=tuple(sorted(without_robots)),
        trainings={**choices.trainings, **list_trainings(nodes)},
    )


def list_without_robots(nodes: Iterable[Node]) -> tuple[str, ...]:
    """Return the folders of the extractions that have no records of robots.txt."""
    return tuple(node.folder_name for node in nodes if is_without_robots(node.job))


def list_trainings(nodes: Iterable[Node]) -> dict[str, tuple[str, ...]]:
    """Return the pins of each pretraining, by its folder."""
    return {node.folder_name: read_pins(node.job) for node in nodes if _training_options(node.job)}


def is_in_installation(url: str) -> bool:
    """Whether a path is among tokenmill's configs; without recipes beside them, they are the user's own."""
    home, configs, _ = url.rpartition("/configs/")
    return bool(configs) and os.path.isdir(f"{home}/configs/recipes")


def _select_unwritten_inputs(recipe: Recipe, overrides: Sequence[Override]) -> dict[str, str]:
    """Return the path of each input that has one, and that no override names."""
    written = {override.path for override in overrides}
    return {
        name: urls[0]
        for name, urls in recipe.inputs.items()
        if len(urls) == 1 and ("inputs", name) not in written
    }


def keep_shipped_inputs(
    recipe: Recipe, recorded: Mapping[str, str], overrides: Sequence[Override], run_url: str
) -> Recipe:
    """Return the recipe with its shipped inputs, such as blocklists, at their recorded paths.

    A path that is gone is kept only if no job needs to read it any more.
    """
    inputs = dict(recipe.inputs)
    for name, url in _select_unwritten_inputs(recipe, overrides).items():
        before = recorded.get(name, url)
        inner = url.removeprefix(str(input_home()))
        if before == url or not (inner.startswith("/configs/") and before.endswith(inner)):
            continue
        if os.path.exists(before) or _is_read(name, run_url):
            inputs[name] = (before,)
            _log.warning("inputs.%s stays %s, of the installation that began this run", name, before)
    return replace(recipe, inputs=inputs)


def _is_read(name: str, run_url: str) -> bool:
    """Whether all jobs that read a recipe input are complete."""
    if not is_run(run_url):
        return False
    readers = [each for each in folders_of(run_url).values() if name in each.job.inputs.values()]
    return all(reader.manifest() is not None for reader in readers)


def keep_cached_models(recipe: Recipe, run_url: str) -> Recipe:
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
    for name, (path,) in kept.items():
        _log.warning("inputs.%s stays %s, the copy of that commit with which this run began", name, path)
    return replace(recipe, inputs={**recipe.inputs, **kept})


def keep_trainings(recipe: Recipe, recorded: Mapping[str, tuple[str, ...]], run_url: str) -> Recipe:
    """Return the recipe without those pins that would only make a run repeat a recorded training."""
    for job in recipe.in_order():
        recipe = keep_training(recipe, job, recorded, run_url)
    return recipe


def keep_training(recipe: Recipe, job: Job, recorded: Mapping[str, tuple[str, ...]], run_url: str) -> Recipe:
    """As ``keep_trainings``, for one job."""
    pins = read_pins(job)
    fewer = {kept for kept in recorded.values() if set(kept) < set(pins)}
    if not fewer:
        return recipe
    ours = lay_out(recipe, run_url)[job.name]
    if ours.folder_name in recorded:
        return recipe
    options = _training_options(job) or {}
    for kept in sorted(fewer):
        other = with_pins(recipe, job, kept)
        theirs = lay_out(other, run_url)[job.name]
        if theirs.folder_name not in recorded or not _has_pinned_model(theirs, options):
            continue
        added = [key for key in pins if key not in kept]
        if not select_size_pins(added) or _changes_nothing(ours, options):
            _log.warning(
                "job %s stays as it began, since it has your values of %s", job.name, ", ".join(added)
            )
            return other
    return recipe


def read_pins(job: Job) -> tuple[str, ...]:
    """Return the defaults that are spelled out for a pretraining; none for other jobs."""
    return tuple((_training_options(job) or {}).get(_KEY, ()))


def select_size_pins(pins: Sequence[str]) -> list[str]:
    """Return the pins that override the input ``size``; the others override a checkpoint's model."""
    from tokenmill.models.continued import is_model_pin  # deferred: few runs get here

    return [key for key in pins if not is_model_pin(key)]


def with_pins(recipe: Recipe, job: Job, pins: Sequence[str]) -> Recipe:
    """Return the recipe in which a job has these pins in place of its own."""
    changed = replace(
        job,
        config=_replace_pins(job.config, list(pins)),
        former_config=_replace_pins(job.former_config, list(pins)),
    )
    return replace(recipe, jobs=tuple(changed if each.name == job.name else each for each in recipe.jobs))


def _training_options(job: Job) -> Mapping[str, Any] | None:
    role = role_of_entry(job.entry)
    options = job.config.get(role.config_at) if role.config_at else job.config
    return options if role.name == "pretraining" and isinstance(options, Mapping) else None


def _replace_pins(value: Any, pins: list[str]) -> Any:
    """Return a config with these explicit defaults in place of its own."""
    if not isinstance(value, Mapping):
        return value
    return {
        key: pins if key == _KEY else _replace_pins(inner, pins)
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


def _changes_nothing(node: Node, options: Mapping[str, Any]) -> bool:
    from tokenmill.training.planning.sizing import INPUT, contests_defaults  # deferred: few runs get here

    if INPUT not in node.sources:  # an optional input that is not given, or the entry has rules of its own
        return INPUT in node.job.inputs
    with contextlib.suppress(InputError):  # while the sizes are not chosen, the training has not begun either
        files = input_files(node.sources[INPUT], INPUT)
        return not contests_defaults(files[0].url, options, max(1, node.job.resources.tasks))
    return False
