"""Apply ``--fill-allocation`` to an existing run without losing any work.

The flag gives jobs as many ranks as the current SLURM allocation has room for. The user did not choose these
numbers, so they must never make a job start over. Only jobs that keep their work are resized. ``run`` and
``resume`` call this module.
"""

import shlex
from collections.abc import Sequence

from tokenmill.api.changes import predict_continued_step
from tokenmill.api.flags import print_note
from tokenmill.api.resuming.branches import find_training_to_take_back, has_same_learning, list_continuable
from tokenmill.api.saved_command import read_recipe_values
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import read_mapping
from tokenmill.recipes.flags.short_keys import expand_overrides, preview_overrides
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.run_folder.reporting.units import counted


def explain_fixed_size(recipe: Recipe, run_url: str, named: Sequence[str]) -> str:
    """Return the reason why a recorded recipe's jobs cannot be resized, or an empty string if they can.

    ``named`` holds the jobs that ``--job`` has selected for the command's flags.
    """
    try:
        read_recipe_values(run_url)
    except ConfigError:
        return "the run has not saved its command"
    if _is_sized_by_hardware(recipe):
        return "the size of its model depends on its hardware"
    return _explain_fixed_jobs(recipe, run_url, named)


def _is_sized_by_hardware(recipe: Recipe) -> bool:
    return bool(recipe.budget) or any(job.kind.role == "size" for job in recipe.jobs)


def _explain_fixed_jobs(recipe: Recipe, run_url: str, named: Sequence[str]) -> str:
    if any(job.partner for job in recipe.jobs):
        return "its training job shares the allocation with other jobs"
    trainings = {job.name for job in recipe.jobs if job.kind.is_training}
    if trainings - set(list_continuable(recipe, run_url)):
        return "a sweep or a custom training job would start again if its number of ranks changed"
    if not trainings and any(job.layout == "gang" and not job.kind.is_built_in for job in recipe.jobs):
        return "a custom gang would start again if its number of ranks changed"
    if set(named) - trainings:
        return "--job names a job that is not a training job"
    return ""


def drop_needless_sizes(
    overrides: Sequence[Override],
    later: Sequence[str],
    recipe: Recipe,
    run_url: str,
    *,
    from_step: int | None,
    jobs: Sequence[str],
) -> list[Override]:
    """Return the overrides without the resource changes that change nothing or concern a finished job.

    A resource change stays if the job's other values change too, or if the job goes back to an earlier step.

    Args:
        overrides: the overrides from flags, among which only ``--fill-allocation`` sets numbers of tasks.
        later: the overrides of ``--set``.
        recipe: the run's recorded recipe.
        run_url: the run folder.
        from_step: the value of ``--from-step``. A finished job that goes back has steps to do again.
        jobs: the training jobs that ``from_step`` may refer to. If empty, it may refer to any.
    """
    values = read_recipe_values(run_url)
    resource_overrides = [override for override in overrides if override.path[2:] == ("resources",)]
    other_overrides = [override for override in overrides if override not in resource_overrides]
    # Compare the jobs before and after all overrides except those of resources.
    jobs_before = read_mapping(values.mapping, "jobs")
    changed_values = preview_overrides(values, other_overrides)
    changed_values = preview_overrides(changed_values, expand_overrides(changed_values, later))
    jobs_after = read_mapping(changed_values.mapping, "jobs")
    job_going_back = find_training_to_take_back(recipe, run_url, from_step, jobs)
    folders = folders_of(run_url)

    def is_needed(size: Override) -> bool:
        name = str(size.path[1])
        if jobs_before.get(name) != jobs_after.get(name) or name == job_going_back:
            return True
        if name in folders and has_manifest(folders[name].url):
            return False
        saved_resources = read_mapping(read_mapping(jobs_before, name), "resources")
        return any(saved_resources.get(key) != value for key, value in size.value.items())

    return [override for override in overrides if override in other_overrides or is_needed(override)]


def keep_finished_sizes(recipe: Recipe, run_url: str) -> list[Override]:
    """Return the overrides that keep the numbers of ranks of finished training jobs, for ``run``."""
    if _is_sized_by_hardware(recipe):
        return []
    continuable = list_continuable(recipe, run_url)
    overrides = []
    for node, current in _list_resized_trainings(recipe, run_url):
        name = node.job.name
        if name in continuable and has_manifest(current.url):
            recorded = current.job.resources
            size = {"tasks": recorded.tasks, "tasks_per_node": recorded.tasks_per_node}
            if recorded.max_nodes or node.job.resources.max_nodes:
                size["max_nodes"] = recorded.max_nodes
            overrides.append(Override.from_value(f"jobs.{name}.resources+", size))
            print_note(f"job {name} is complete, and keeps its {counted(recorded.tasks or 1, 'rank')}")
    return overrides


def choose_trainings_to_continue(recipe: Recipe, run_url: str) -> list[str]:
    """Return the resized training jobs that ``run`` must branch from a checkpoint, as ``resume`` would.

    Raises:
        ConfigError: a training job would lose its work with the allocation's number of ranks.
    """
    continuable = [] if _is_sized_by_hardware(recipe) else list_continuable(recipe, run_url)
    names = []
    for node, current in _list_resized_trainings(recipe, run_url):
        name = node.job.name
        if has_manifest(node.folder.url) or predict_continued_step(node):
            continue  # it is complete on these ranks too, or finds its checkpoint by itself
        if name not in continuable:
            raise ConfigError(
                "in an allocation of this size, the training would start again from step 1",
                where=f"job {name}",
                expected=counted(current.job.resources.tasks or 1, "rank"),
                got=f"{node.job.resources.tasks}, from --fill-allocation",
                fix="request the earlier allocation size from sbatch; or submit resume.sbatch or "
                f"`tokenmill resume {shlex.quote(run_url)}`; to start again, choose another --run-dir",
            )
        names.append(name)
    return names


def _list_resized_trainings(recipe: Recipe, run_url: str) -> list[tuple[Node, JobFolder]]:
    """Return the training jobs with saved work whose only change is their number of ranks.

    Each comes with its current folder.
    """
    inputs = {name: list(paths) for name, paths in recipe.inputs.items()}
    if inputs != read_run(run_url)["recipe"]["inputs"]:
        return []
    nodes = lay_out(recipe, run_url)
    resized = []
    for name, current in folders_of(run_url).items():
        node = nodes.get(name)
        if node is None or not node.job.kind.is_training or not is_job(current.url):
            continue
        if node.job.resources.tasks == current.job.resources.tasks:
            continue
        if node.edits != current.record.get("edits", {}):
            continue
        has_work = has_manifest(current.url) or TrainingHistory(current).newest is not None
        # Where the hardware decides the size of the model, the options change with the ranks.
        if has_work and (_is_sized_by_hardware(recipe) or has_same_learning(current.job, node.job)):
            resized.append((node, current))
    return resized
