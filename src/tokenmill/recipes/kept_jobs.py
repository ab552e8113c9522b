"""Keep the jobs and defaults of a run when tokenmill's recipes or defaults have changed since it started.

    saved command ── today's code ──▶ before ─┐
                                              ├─ difference ──▶ recorded jobs ──▶ the run's new jobs
    typed command ── today's code ──▶ after ──┘

The same command has no difference, so it continues the recorded jobs. ``migrations.commands`` applies the
difference, and ``for_run`` calls this module.

Two things count as the user's change although they make no difference. A newly typed key may have today's
default as its value. And both commands see the same edited config class, and the same state of other runs.
"""

import contextlib
import dataclasses
import json
import logging
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.config.values import build, load_entry
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError, InputError
from tokenmill.migrations import commands
from tokenmill.migrations.commands import Members, TreePath
from tokenmill.recipes.building import recipe_of_run
from tokenmill.recipes.flags.short_keys import preview_overrides
from tokenmill.recipes.flags.written import find_origin
from tokenmill.run_folder.files.paths import locate_run_file, parse_job_path
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import is_built_in
from tokenmill.run_folder.reading import read_run
from tokenmill.run_folder.record.fields import RunChoices
from tokenmill.run_folder.record.stored import read_record
from tokenmill.run_folder.removals import list_earlier_runs

_COMMAND_KEYS = ("release", "stop_at_step", "branched_from")
"""The fields of a job that each command sets again."""
_DERIVING_SECTIONS = ("language", "benchmarks", "budget", "new_tokens")
"""The keys of a recipe from which the passes derive options of jobs."""
_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True, kw_only=True)
class LoadableCommand:
    """A recipe file and its overrides, with the means to load them for a run."""

    values: yaml_values.Values
    overrides: Sequence[Override]
    load: Callable[[Sequence[Override]], Recipe]
    """Loads the file with the given overrides, in the command's working directory."""


def has_recorded_jobs(recipe: Recipe, run_url: str) -> bool:
    """Return whether a recipe has exactly the jobs that the run has recorded."""
    return _identify(recipe, run_url) == {job["name"]: job["identity"] for job in read_run(run_url)["jobs"]}


def _identify(recipe: Recipe, run_url: str) -> dict[str, str]:
    return {name: node.identity for name, node in lay_out(recipe, run_url).items()}


def explain_refusal(reason: str, run_url: str, got: str = "") -> ConfigError:
    """Return the error for a command whose difference to the run's jobs cannot be applied."""
    return ConfigError(
        f"this run started with other recipes or defaults than today's, and {reason}",
        where=run_url,
        got=got,
        fix=f"continue it unchanged: tokenmill resume {shlex.quote(run_url)}; or choose another --run-dir",
    )


def load_saved(saved: LoadableCommand, overrides: Sequence[Override], run_url: str) -> Recipe:
    """Load a run's saved command. If its inputs are gone, those of the typed ``overrides`` are used.

    Raises:
        ConfigError: the saved command no longer loads.
    """
    try:
        with contextlib.suppress(InputError):
            return saved.load(saved.overrides)
        return saved.load([*saved.overrides, *(item for item in overrides if item.path[0] == "inputs")])
    except (ConfigError, InputError) as error:
        raise explain_refusal("its saved command no longer loads", run_url, error.what) from error


def apply_command(after: Recipe, typed: LoadableCommand, saved: LoadableCommand, run_url: str) -> Recipe:
    """Return the run's recorded jobs with the user's changes, or ``after`` itself if it has those jobs.

    Args:
        after: the typed command, loaded.
        typed: the typed command.
        saved: the command that the run was last started with.
        run_url: the run folder.

    Raises:
        ConfigError: the saved command no longer loads, or the change does not fit the recorded jobs.
    """
    before = load_saved(saved, typed.overrides, run_url)
    if has_recorded_jobs(before, run_url):
        return after
    _refuse_unknown_effects(after, typed, saved, run_url)
    typed_paths = _list_typed_paths(after, typed, saved)
    # Passes and references copy an option to other jobs. Those copies show up in the difference only if the
    # saved command is loaded with the value that the run has.
    if recorded_values := _describe_recorded_values(after, typed_paths, run_url):
        with contextlib.suppress(ConfigError, InputError):  # the typed keys themselves still apply
            before = saved.load([*saved.overrides, *recorded_values])
    return change_recorded_jobs(before, after, run_url, typed_paths)


def change_recorded_jobs(
    before: Recipe, after: Recipe, run_url: str, typed_paths: Sequence[TreePath] = ()
) -> Recipe:
    """Return the run's recorded jobs with the difference of two recipes, or ``after`` if it has those jobs.

    The values at ``typed_paths`` are taken from ``after`` in any case.

    Raises:
        ConfigError: the difference does not fit the recorded jobs.
    """
    recorded = read_run(run_url)["recipe"]
    recorded_tree = _build_recipe_tree(recorded["inputs"], recorded["jobs"])
    after_tree = _describe(after)
    try:
        tree = commands.apply_difference(recorded_tree, _describe(before), after_tree)
        for path in (*typed_paths, *_list_current_paths(after, recorded, tree, run_url)):
            commands.copy_value(after_tree, tree, path)
        changed = recipe_of_run(recorded | commands.flatten_tree(tree), locate_run_file(run_url))
        _refuse_unread_inputs(changed, after, typed_paths)
    except ConfigError as error:
        raise explain_refusal("this change does not fit its jobs", run_url, error.what) from error
    results = {**changed.results, **after.results}
    kept = replace(
        after,
        inputs=changed.inputs,
        jobs=changed.jobs,
        results={url: results[url] for urls in changed.inputs.values() for url in urls if url in results},
        budget=changed.budget if before.budget == after.budget else after.budget,
        sweep=None if before.sweep == after.sweep else after.sweep,
    )
    differences = _identify(kept, run_url).items() ^ _identify(after, run_url).items()
    if not differences:
        return after
    _log.warning(
        "this run keeps the jobs and defaults that it started with, so finished work is not repeated. A new "
        "run would differ in these jobs: %s. To use today's recipe, choose another --run-dir",
        ", ".join(sorted({name for name, _ in differences})),
    )
    return kept


def _describe(recipe: Recipe) -> dict[str, Any]:
    return _build_recipe_tree(recipe.inputs, [job.recorded() for job in recipe.jobs], keeps_command_keys=True)


def _build_recipe_tree(
    inputs: Mapping[str, Any], jobs: Sequence[Mapping[str, Any]], *, keeps_command_keys: bool = False
) -> dict[str, Any]:
    """Return the tree of a recipe's inputs and jobs, with the values as ``run.json`` would hold them."""
    members = Members()
    for job in json.loads(storage.dump_json(list(jobs))):
        fields = {key: value for key, value in job.items() if keeps_command_keys or key not in _COMMAND_KEYS}
        members[job["name"]] = commands.build_tree(fields)
    return {"inputs": {name: list(urls) for name, urls in inputs.items()}, "jobs": members}


# The keys that the user has newly typed


def _list_new_overrides(typed: LoadableCommand, saved: LoadableCommand) -> list[Override]:
    saved_values = [(override.path, override.value) for override in saved.overrides]
    return [override for override in typed.overrides if (override.path, override.value) not in saved_values]


def _list_typed_paths(after: Recipe, typed: LoadableCommand, saved: LoadableCommand) -> list[TreePath]:
    """Return the paths of the inputs and job options that are new in the overrides or in the file."""
    saved_leaves = set(commands.list_leaves(commands.build_tree(saved.values.mapping)))
    leaves = commands.list_leaves(commands.build_tree(typed.values.mapping))
    paths = [path for path in leaves if path not in saved_leaves]
    written = commands.build_tree(preview_overrides(typed.values, typed.overrides).mapping)
    for override in _list_new_overrides(typed, saved):
        merged_keys = commands.list_leaves(commands.build_tree(override.value)) if override.is_merge else [()]
        paths += [commands.name_blocks(written, (*override.path, *keys)) for keys in merged_keys]
    input_paths = [path[:2] for path in paths if path[0] == "inputs"]
    # A sweep's copies of a job get the keys of their original.
    job_paths = [
        ("jobs", job.name, *path[2:])
        for path in paths
        for job in after.jobs
        if path[:2] in (("jobs", job.name), ("jobs", find_origin(after, job.name)))
    ]
    return [*input_paths, *job_paths]


def _describe_recorded_values(after: Recipe, paths: Sequence[TreePath], run_url: str) -> list[Override]:
    """Return overrides that give the options at ``paths`` the values that they have in the recorded jobs."""
    recorded_jobs = {job["name"]: job for job in read_run(run_url)["recipe"]["jobs"]}
    overrides = []
    for path in paths:
        if path[0] != "jobs" or path[2:3] != ("config",) or path[1] not in recorded_jobs:
            continue
        job = recorded_jobs[path[1]]
        with contextlib.suppress(ConfigError):  # the user may be replacing an entry that is gone
            _, config_class = load_entry(job["entry"])
            # The record omits some defaults, which the built config has.
            config = dataclasses.asdict(build(config_class, job["config"], path[1]))
            value = commands.find_value(commands.build_tree(config), path[3:])
            if value is not None and not isinstance(value, dict):
                key = ".".join(("jobs", find_origin(after, path[1]), *path[2:]))
                overrides.append(Override.from_value(key, commands.flatten_tree(value)))
    return overrides


def _refuse_unknown_effects(
    after: Recipe, typed: LoadableCommand, saved: LoadableCommand, run_url: str
) -> None:
    """Refuse a new key of a section, such as ``budget.hours``, that only repeats today's default.

    The run may have started with another value, and no record says which options followed from it.
    """
    for override in _list_new_overrides(typed, saved):
        is_replacement = any(other.path == override.path for other in saved.overrides)
        if override.path[0] not in _DERIVING_SECTIONS or is_replacement:
            continue
        try:
            without_key = typed.load([other for other in typed.overrides if other is not override])
        except (ConfigError, InputError):  # the command needs the key, so it has an effect
            continue
        if without_key == after:
            reason = "this key has today's default value, so its effect on the run's jobs is unknown"
            raise explain_refusal(reason, run_url, f"--set {override}")


def refuse_typed_versions(
    recipe: Recipe, typed: LoadableCommand, saved: LoadableCommand, run_url: str
) -> None:
    """Refuse a newly typed ``version`` of a block, if the job keeps the work of a version that is gone.

    The recorded job already shows the newest version, so the typed one would not give it a new folder.
    """
    nodes = lay_out(recipe, run_url)
    written = commands.build_tree(preview_overrides(typed.values, typed.overrides).mapping)
    for path in _list_typed_paths(recipe, typed, saved):
        for leaf in commands.list_leaves(commands.find_value(written, path), path):
            if leaf[0] != "jobs" or leaf[-1] != "version":
                continue
            kind = leaf[-2].partition(" ")[0]  # the second block of a kind has a key such as "pii 2"
            if version := nodes[leaf[1]].folder.read_replaced_versions().get(kind):
                raise ConfigError(
                    f"job {leaf[1]} has finished work that version {version} of the block {kind} has done",
                    where=run_url,
                    fix="to apply another version to all documents, choose another --run-dir; to keep the "
                    "finished work, leave out `version`",
                )


def _refuse_unread_inputs(changed: Recipe, after: Recipe, typed_paths: Sequence[TreePath]) -> None:
    """Refuse a typed input that only jobs of today's recipe read."""
    for name in after.inputs:
        if ("inputs", name) in typed_paths and _is_read(name, after) and not _is_read(name, changed):
            raise ConfigError(f"no job of the run reads the input {name!r}")


def _is_read(name: str, recipe: Recipe) -> bool:
    return any(name in job.inputs.values() for job in recipe.jobs)


# The values that change without tokenmill or the command changing


def _list_current_paths(
    after: Recipe, recorded: Mapping[str, Any], tree: Mapping[str, Any], run_url: str
) -> Iterator[TreePath]:
    """Yield the paths at which the changed ``tree`` must have the values of ``after``."""
    # ``begun`` has already chosen between the recorded path of a shipped input and today's.
    choices = read_record(run_url).choices or RunChoices()
    yield from (("inputs", name) for name in choices.shipped_inputs if name in after.inputs)
    renewed = {name for name in after.inputs if _follows_other_runs(name, after, recorded)}
    yield from (("inputs", name) for name in renewed)
    for job in after.in_order():
        if job.name not in tree["jobs"]:
            continue
        # The options of a job may be derived from such an input, and the job runs again anyway.
        if any(source.partition(".")[0] in renewed for source in job.inputs.values()):
            renewed.add(job.name)
            yield "jobs", job.name
        yield from (("jobs", job.name, key) for key in _COMMAND_KEYS)
        yield from (("jobs", job.name, "config", key) for key in _list_custom_options(job))


def _follows_other_runs(name: str, after: Recipe, recorded: Mapping[str, Any]) -> bool:
    """Return whether an input is chosen from other runs, and now means other files than the recorded ones.

    Examples are all checkpoints of a run, and the files of a crawl that the earlier runs have not read.
    """
    if name not in recorded["inputs"]:
        return False
    paths = [url.partition("#")[0] for url in after.inputs[name]]
    recorded_paths = [url.partition("#")[0] for url in recorded["inputs"][name]]
    if paths == recorded_paths:
        return False
    lists_new_files = bool(list_earlier_runs(after)) and max(len(paths), len(recorded_paths)) > 1
    return lists_new_files or any(map(parse_job_path, paths))


def _list_custom_options(job: Job) -> list[str]:
    """Return the options of a job whose defaults are in the user's code, apart from nested configs."""
    if is_built_in(job.entry):
        return []
    _, config_class = load_entry(job.entry)
    own_classes = [cls for cls in config_class.__mro__ if not is_built_in(f"{cls.__module__}.")]
    names = [name for cls in own_classes for name in getattr(cls, "__annotations__", ())]
    return [name for name in names if not isinstance(commands.build_tree(job.config.get(name)), dict)]
