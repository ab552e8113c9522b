"""Record and apply the choices that keep an existing run from repeating finished work.

``recipes.for_run`` calls this module when it loads a recipe for a run folder. A job runs again if its
identity changes, and these three things can change an identity without changing the result:

- The path of a shipped input, such as a blocklist, changes with the installation.
- A Hub model has one identity as a folder in the cache, and another as the URL of the same commit.
- An option that the user sets to its default value is a *pin*. Pins are listed in the training config as
  ``explicit_defaults``, because the input ``size`` or ``checkpoint`` might have another value for the option.
  Once that input exists, it is known whether the pin changes anything.
"""

import contextlib
import logging
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.config.yaml_values import Override
from tokenmill.errors import FormatError, InputError
from tokenmill.executors.references.finder import input_home
from tokenmill.executors.references.model_names import describe_commit
from tokenmill.recipes.robots import FOUND_INPUT, is_without_robots
from tokenmill.run_folder.files.checkpoint_index import (
    INDEX_NAME,
    State,
    list_steps,
    read_index,
    state_of,
    step_folder,
)
from tokenmill.run_folder.files.paths import is_job, is_run
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.ledger import input_files
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.run_folder.record.fields import RunChoices

_PINS_KEY = "explicit_defaults"
_log = logging.getLogger("tokenmill.driver")


def update_choices(
    choices: RunChoices, recipe: Recipe, overrides: Sequence[Override], run_url: str
) -> RunChoices:
    """Return the choices that a run has recorded, extended by those that ``recipe`` makes.

    The choices are the paths of shipped inputs, the extraction jobs without robots.txt records, and the
    ``explicit_defaults`` of the pretraining jobs.
    """
    nodes = lay_out(recipe, run_url).values()
    inputs_without_override = _select_unwritten_inputs(recipe, overrides)
    shipped = {name: url for name, url in inputs_without_override.items() if is_in_installation(url)}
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
    """Return the folder names of the extraction jobs that run without robots.txt records."""
    return tuple(node.folder_name for node in nodes if is_without_robots(node.job))


def list_trainings(nodes: Iterable[Node]) -> dict[str, tuple[str, ...]]:
    """Return the ``explicit_defaults`` of each pretraining job, by the job's folder name.

    These are the options that the user has explicitly set to their default values.
    """
    return {node.folder_name: read_pins(node.job) for node in nodes if _training_options(node.job)}


def is_in_installation(url: str) -> bool:
    """Return whether a path is inside the ``configs`` folder of a tokenmill installation.

    A ``configs`` folder without the subfolder ``recipes`` is taken to be the user's.
    """
    home, configs, _ = url.rpartition("/configs/")
    return bool(configs) and os.path.isdir(f"{home}/configs/recipes")


def _select_unwritten_inputs(recipe: Recipe, overrides: Sequence[Override]) -> dict[str, str]:
    """Return the path of each recipe input that has exactly one path and is not set by an override."""
    overridden_paths = {override.path for override in overrides}
    return {
        name: urls[0]
        for name, urls in recipe.inputs.items()
        if len(urls) == 1 and ("inputs", name) not in overridden_paths
    }


def keep_shipped_inputs(
    recipe: Recipe, recorded: Mapping[str, str], overrides: Sequence[Override], run_url: str
) -> Recipe:
    """Return the recipe with its shipped inputs, such as blocklists, at their recorded paths.

    A recorded path that no longer exists is kept only if all jobs that read the input are complete.
    """
    inputs = dict(recipe.inputs)
    for name, url in _select_unwritten_inputs(recipe, overrides).items():
        recorded_path = recorded.get(name, url)
        # Keep the recorded path only if it is the same shipped file in another installation.
        path_in_installation = url.removeprefix(str(input_home()))
        is_same_file = path_in_installation.startswith("/configs/") and recorded_path.endswith(
            path_in_installation
        )
        if recorded_path == url or not is_same_file:
            continue
        if os.path.exists(recorded_path) or _are_readers_complete(name, run_url):
            inputs[name] = (recorded_path,)
            _log.warning(
                "inputs.%s still uses %s, from the installation that started this run", name, recorded_path
            )
    return replace(recipe, inputs=inputs)


def _are_readers_complete(name: str, run_url: str) -> bool:
    """Return whether all jobs of a run that read the recipe input ``name`` are complete."""
    if not is_run(run_url):
        return False
    readers = [node for node in folders_of(run_url).values() if name in node.job.inputs.values()]
    return all(reader.manifest() is not None for reader in readers)


def keep_cached_models(recipe: Recipe, run_url: str) -> Recipe:
    """Replace the URL of each Hub model with the cached folder that the run started with.

    The URL stays if that folder is gone or holds another commit.
    """
    hub_models = {
        name: urls[0]
        for name, urls in recipe.inputs.items()
        if len(urls) == 1 and storage.is_hub_model(urls[0])
    }
    if not hub_models or not is_run(run_url):
        return recipe
    recorded_inputs = read_run(run_url)["recipe"]["inputs"]
    cached_models = {
        name: (path,)
        for name, url in hub_models.items()
        for path in recorded_inputs.get(name, ())
        if os.path.exists(path) and describe_commit(path) == describe_commit(url)
    }
    for name, (path,) in cached_models.items():
        _log.warning("inputs.%s still uses %s, the cached copy that this run started with", name, path)
    return replace(recipe, inputs={**recipe.inputs, **cached_models})


def keep_trainings(recipe: Recipe, recorded: Mapping[str, tuple[str, ...]], run_url: str) -> Recipe:
    """Keep a run's pretraining jobs from running again only because a default is now set explicitly.

    An option that the user sets to its default value is listed in ``explicit_defaults``, which is part of a
    job's identity. New entries are removed from that list if they would not change the training.

    Args:
        recipe: the recipe as it was loaded.
        recorded: the ``explicit_defaults`` of each pretraining job of the run, by the job's folder name.
        run_url: the run folder.
    """
    for job in recipe.in_order():
        recipe = _keep_constant_decay(recipe, job.name, run_url)
        recipe = keep_training(recipe, _find_job(recipe, job.name), recorded, run_url)
    return recipe


def _find_job(recipe: Recipe, name: str) -> Job:
    return next(job for job in recipe.jobs if job.name == name)


def _keep_constant_decay(recipe: Recipe, name: str, run_url: str) -> Recipe:
    """Remove a ``last_weight_decay`` that equals ``weight_decay``, if the job has begun without it.

    ``OptimizerConfig.pin_defaults`` sets it for a written ``weight_decay``.
    A job that has applied the decay without it already trains in that way.
    """
    job = _find_job(recipe, name)
    config = _without_constant_decay(job.config)
    if config == job.config or is_job(lay_out(recipe, run_url)[name].folder.url):
        return recipe
    earlier_job = replace(job, config=config)
    earlier = replace(recipe, jobs=tuple(earlier_job if other is job else other for other in recipe.jobs))
    return earlier if _has_applied_decay(lay_out(earlier, run_url)[name]) else recipe


def _without_constant_decay(value: Any) -> Any:
    """Return a config in which each ``last_weight_decay`` that equals its ``weight_decay`` is null."""
    if not isinstance(value, Mapping):
        return value
    config = {key: _without_constant_decay(inner) for key, inner in value.items()}
    if "last_weight_decay" in config and config["last_weight_decay"] == config.get("weight_decay"):
        config["last_weight_decay"] = None
    return config


def _has_applied_decay(node: Node) -> bool:
    """Return whether a job has always applied its weight decay, according to its newest readable checkpoint.

    A checkpoint with ``DEFAULTS_KEY`` comes from a training that may have left out a default decay.
    """
    from tokenmill.training.optimization.optimizer_config import DEFAULTS_KEY  # deferred: few runs get here

    state = _read_last_state(node)
    # Fine-tuning nests the counters of each model's optimizer, so the key is searched at any depth.
    return state is not None and DEFAULTS_KEY.encode() not in storage.dump_json(state.extra)


def _read_last_state(node: Node) -> State | None:
    """Return the metadata of a job's newest readable checkpoint, or None if it has none."""
    root = node.folder.at("progress")
    for step in reversed(list_steps(root)):
        with contextlib.suppress(FormatError):  # training also falls back to an earlier checkpoint
            return state_of(read_index(storage.join(step_folder(root, step), INDEX_NAME)))
    return None


def keep_training(recipe: Recipe, job: Job, recorded: Mapping[str, tuple[str, ...]], run_url: str) -> Recipe:
    """Remove new entries from a job's ``explicit_defaults`` if they would only repeat its training run.

    The arguments are those of ``keep_trainings``.
    """
    pins = read_pins(job)
    recorded_subsets = {
        recorded_pins for recorded_pins in recorded.values() if set(recorded_pins) < set(pins)
    }
    if not recorded_subsets:
        return recipe
    new_node = lay_out(recipe, run_url)[job.name]
    if new_node.folder_name in recorded:
        return recipe
    options = _training_options(job) or {}
    # Try each recorded subset of the pins. It is used if it leads to a recorded job folder, and the added
    # pins change neither the saved model nor the sizes.
    for recorded_pins in sorted(recorded_subsets):
        earlier_recipe = with_pins(recipe, job, recorded_pins)
        earlier_node = lay_out(earlier_recipe, run_url)[job.name]
        if earlier_node.folder_name not in recorded or not _has_pinned_model(earlier_node, options):
            continue
        added_pins = [key for key in pins if key not in recorded_pins]
        if not select_size_pins(added_pins) or _changes_nothing(new_node, options):
            _log.warning(
                "job %s is unchanged, since it already has your values of %s", job.name, ", ".join(added_pins)
            )
            return earlier_recipe
    return recipe


def read_pins(job: Job) -> tuple[str, ...]:
    """Return the options of a pretraining job that the user has explicitly set to their defaults.

    The result is empty for other jobs.
    """
    return tuple((_training_options(job) or {}).get(_PINS_KEY, ()))


def select_size_pins(pins: Sequence[str]) -> list[str]:
    """Select the explicitly set defaults that override the input ``size``, not a checkpoint's model."""
    from tokenmill.models.continued import is_model_pin  # deferred: few runs get here

    return [key for key in pins if not is_model_pin(key)]


def with_pins(recipe: Recipe, job: Job, pins: Sequence[str]) -> Recipe:
    """Return a copy of the recipe in which the ``explicit_defaults`` of ``job`` are ``pins``."""
    changed = replace(job, config=_replace_pins(job.config, list(pins)))
    return replace(recipe, jobs=tuple(changed if other.name == job.name else other for other in recipe.jobs))


def _training_options(job: Job) -> Mapping[str, Any] | None:
    """Return the training options of a pretraining job, or None for any other job."""
    role = role_of_entry(job.entry)
    options = job.config.get(role.config_at) if role.config_at else job.config
    return options if role.name == "pretraining" and isinstance(options, Mapping) else None


def _replace_pins(value: Any, pins: list[str]) -> Any:
    """Return a config with ``explicit_defaults`` replaced by ``pins`` at any depth.

    If ``pins`` is empty, the key is removed.
    """
    if not isinstance(value, Mapping):
        return value
    return {
        key: pins if key == _PINS_KEY else _replace_pins(inner, pins)
        for key, inner in value.items()
        if pins or key != _PINS_KEY
    }


def _has_pinned_model(node: Node, options: Mapping[str, Any]) -> bool:
    """Return whether a job's saved model agrees with the model options in ``explicit_defaults``.

    The newest readable checkpoint is compared. The result is true if no model option is listed, and otherwise
    false if there is no readable checkpoint.
    """
    from tokenmill.models.continued import continued_model, is_model_pin
    from tokenmill.models.transformer_config import TransformerConfig

    if not any(map(is_model_pin, options[_PINS_KEY])):
        return True
    state = _read_last_state(node)
    if state is None:
        return False  # nothing is saved, so nothing is repeated
    saved_model = TransformerConfig(**state.model)
    return continued_model(saved_model, 0, options, adds_balancing=False) == saved_model


def _changes_nothing(node: Node, options: Mapping[str, Any]) -> bool:
    """Return whether a job's ``explicit_defaults`` are known to agree with its input ``size``."""
    from tokenmill.training.planning.sizing import INPUT, contests_defaults  # deferred: few runs get here

    if INPUT not in node.sources:
        # Either the input is optional and not given, or the entry has no such input and uses its own rules.
        return INPUT in node.job.inputs
    # InputError: the sizes are not chosen yet, so training has not started either.
    with contextlib.suppress(InputError):
        files = input_files(node.sources[INPUT], INPUT)
        return not contests_defaults(files[0].url, options, max(1, node.job.resources.tasks))
    return False
