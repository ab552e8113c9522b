"""Describe the jobs that have changed since their run folder was last used.

``run`` and ``plan`` print these messages when a job's config, inputs or sharding, or a gang's number of
ranks, differs from the run's record. Each message also says whether the job keeps its work. That depends on
the job's *identity*, the hash that names its folder: a job with a new identity gets a new folder, and the old
folder stays.
"""

import contextlib
import itertools
import shlex
from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.config.differences import find_differences
from tokenmill.config.values import load_entry
from tokenmill.config.yaml_values import load_yaml
from tokenmill.errors import ConfigError, FormatError
from tokenmill.executors.planning.estimate import continuation_of
from tokenmill.recipes import find_recipe
from tokenmill.recipes.flags.declared import read_options
from tokenmill.run_folder.files.paths import is_job, is_run
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import RESUME_INPUT, TASKS_OPTION
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.reading import list_sibling_folders, read_run
from tokenmill.run_folder.secrets.streams import clean_text

_MAX_VALUE_CHARACTERS = 200
_MAX_SHOWN = 3
_NUM_STEPS = "num_steps"
_NOT_SET = "not set"


def changed_jobs(recipe: Recipe, run_dir: str, file: str = "") -> list[str]:
    """Return a message for each job that differs from its record in ``run_dir``, which need not exist.

    With the recipe's ``file``, an option that has a flag of another name is called by that flag.
    """
    if not is_run(run_dir):
        return []
    run = read_run(run_dir)
    recorded_jobs = {job["name"]: job for job in run["recipe"]["jobs"]}
    recorded_identities = {row["identity"] for row in run["jobs"]}
    branched = {job.name for job in recipe.jobs if job.branched_from}  # `resume` has described these
    sentences = []
    has_new_identity = False
    for name, node in lay_out(recipe, storage.absolute(run_dir)).items():
        if name not in recorded_jobs or name in branched:
            continue
        if changes := _find_changes(recorded_jobs[name], node.job):
            is_same_job = node.identity in recorded_identities
            has_new_identity |= not is_same_job
            sentences.append(_describe_changes(node, changes, _name_flags(file), is_same_job=is_same_job))
    if has_new_identity:
        sentences.append(
            "(earlier results are kept: to return to them, run the earlier command with the same --set flags)"
        )
    return sentences


def _find_changes(recorded: Mapping[str, Any], job: Job) -> dict[str, tuple[Any, Any]]:
    """Return the (old, new) values of the settings in which a job differs from its record, by dotted key."""
    changes = find_differences(recorded["config"], job.config, missing=_NOT_SET)
    changes.pop(TASKS_OPTION, None)
    changes.pop("endpoint.revision", None)  # ``model_servers`` describes a replaced model
    changes |= find_differences(recorded["inputs"], job.inputs, "inputs", missing=_NOT_SET)
    changes.pop(f"inputs.{RESUME_INPUT}", None)  # ``resuming.given`` describes that checkpoint
    recorded_sharding = {"sample": {}} | recorded["sharding"]
    changes |= find_differences(recorded_sharding, vars(job.sharding), "sharding", missing=_NOT_SET)
    if job.layout == "gang":
        changes |= find_differences(recorded["resources"]["tasks"], job.resources.tasks, "resources.tasks")
    return changes


def refuse_other_inputs(recipe: Recipe, folder: str) -> None:
    """Raise ConfigError if the default run folder holds a run with different inputs.

    Without ``--run-dir``, a second experiment would otherwise replace the results of the first.
    """
    if not is_run(folder):
        return
    for name, recorded_paths in read_run(folder)["recipe"]["inputs"].items():
        new_paths = list(recipe.inputs.get(name, ()))
        if recorded_paths and new_paths and recorded_paths != new_paths:
            numbered_folders = (f"{folder}-{number}" for number in itertools.count(2))
            unused_folder = next(itertools.filterfalse(storage.exists, numbered_folders))
            raise ConfigError(
                f"the default run folder holds a run with a different inputs.{name}",
                where=folder,
                expected=f"{', '.join(recorded_paths):.300}",
                got=f"{', '.join(new_paths):.300}",
                fix=f"--run-dir {shlex.quote(unused_folder)} for a new run; "
                f"--run-dir {shlex.quote(folder)} to change the existing run",
            )


def _name_flags(file: str) -> dict[str, str]:
    """Return the flags that a recipe file declares under another name than their option, by the full key."""
    options = read_options(load_yaml(find_recipe(file))) if file else {}
    return {
        option.key: f"--{name}"
        for name, option in options.items()
        if option and isinstance(option.key, str) and not option.key.endswith(name.replace("-", "_"))
    }


def _describe_changes(
    node: Node, changes: Mapping[str, tuple[Any, Any]], flags: Mapping[str, str], *, is_same_job: bool
) -> str:
    """Return the message that lists a job's changes and says what happens to its earlier work."""
    shown = []
    for key, (old, new) in list(changes.items())[:_MAX_SHOWN]:
        name = flags.get(f"jobs.{node.job.name}.config.{key}", key)
        shown.append(f"{name} was {shorten(old)}, is {shorten(new)}")
    more = f" and {len(changes) - _MAX_SHOWN} more" if len(changes) > _MAX_SHOWN else ""
    if is_same_job:
        consequence = "it stays the same job, and keeps the work that it has done"
    elif step := predict_continued_step(node):
        consequence = f"it continues from the checkpoint of step {step}, if its input files are unchanged"
    elif is_job(node.folder.url):
        consequence = "it had these values earlier, and resumes the work that it did with them"
    elif RESUME_INPUT in node.sources:
        consequence = "it starts from the checkpoint that it was given, and its earlier results stay"
    elif _has_only_more_steps(changes) and not node.job.kind.is_built_in:  # it may call the trainer
        consequence = (
            "it continues after the steps that are done, if it is a training job with the same inputs"
        )
    else:
        consequence = "it starts over, and its earlier results stay in their own folder"
    if any(key.endswith("explicit_defaults") for key in changes):
        consequence += (
            "; explicit_defaults lists the options that you set to their default, so no input overrides them"
        )
    if node.job.kind.is_built_in_for("pretraining") and "size" in node.job.inputs:
        consequence += "; the input `size` may replace any value that you did not set yourself"
    return f"job {node.job.name}: its config has changed ({', '.join(shown)}{more}): {consequence}"


def _has_only_more_steps(changes: Mapping[str, tuple[Any, Any]]) -> bool:
    """Return whether the only change is a larger ``num_steps``."""
    [(key, (old, new)), *other_changes] = changes.items()
    if other_changes or key.rpartition(".")[2] != _NUM_STEPS:
        return False
    # A custom job may give an option of this name any type.
    return isinstance(old, int) and isinstance(new, int) and new > old


def shorten(value: object) -> str:
    """Return a value as text, truncated to a length that suits a message."""
    text = clean_text(str(value))  # half of a secret would not be recognized and redacted
    return text if len(text) <= _MAX_VALUE_CHARACTERS else f"{text[:_MAX_VALUE_CHARACTERS]}…"


def predict_continued_step(node: Node) -> int:
    """Return the step from which a changed job would continue, or 0 if it would start over.

    Unlike ``find_continued_step``, this works before the job's folder records the edits of its input files
    and code. A folder that the job had with another config must have recorded the same edits.
    """
    step = find_continued_step(node.job, node.folder.url, node.sources)
    sibling_folders = list_sibling_folders(node.folder.url) if step else []
    return step if any(folder.record.get("edits", {}) == node.edits for folder in sibling_folders) else 0


def find_continued_step(job: Job, url: str, sources: Mapping[str, Source]) -> int:
    """Return the step at which a job would continue a checkpoint that it saved with another config.

    Returns 0 if there is no such checkpoint, or if the job's entry cannot continue one.
    """
    with contextlib.suppress(ConfigError, FormatError):  # the job reports what it cannot read
        find_step = continuation_of(load_entry(job.entry)[0])
        return find_step(job, url, sources) if find_step else 0
    return 0
