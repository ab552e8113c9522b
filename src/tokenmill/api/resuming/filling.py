"""``resume --fill-allocation``: only the jobs that keep their work on other ranks get the allocation's size.

The user has not typed these numbers, so they must never start a job again.
"""

from collections.abc import Sequence

from tokenmill.api.resuming.branches import find_training_to_take_back, list_continuable
from tokenmill.api.resuming.request import Resumption
from tokenmill.api.saved_command import read_recipe_values
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.recipes.keys.outline import read_mapping
from tokenmill.recipes.keys.short import expand_overrides, preview_overrides
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reading import folders_of

__all__: list[str] = []


def explain_fixed_size(recipe: Recipe, run_url: str, named: Sequence[str]) -> str:
    """Return why the jobs of a recorded recipe keep their sizes; empty if they can get others.

    ``named`` has the jobs that ``--job`` has chosen for the command's flags.
    """
    try:
        read_recipe_values(run_url)
    except ConfigError:
        return "the run has not saved its command"
    if recipe.budget or any(job.kind.role == "size" for job in recipe.jobs):
        return "the size of its model depends on its hardware"
    return _explain_fixed_jobs(recipe, run_url, named)


def _explain_fixed_jobs(recipe: Recipe, run_url: str, named: Sequence[str]) -> str:
    if any(job.partner for job in recipe.jobs):
        return "its training shares the allocation with other jobs"
    trainings = {job.name for job in recipe.jobs if job.kind.is_training}
    if trainings - set(list_continuable(recipe, run_url)):
        return "a sweep or a custom training would start again with other ranks"
    if not trainings and any(job.layout == "gang" and not job.kind.is_built_in for job in recipe.jobs):
        return "a custom gang would start again with other ranks"
    if set(named) - trainings:
        return "--job names a job that is no training"
    return ""


def drop_needless_sizes(
    overrides: Sequence[Override], later: Sequence[str], recipe: Recipe, run_url: str, request: Resumption
) -> list[Override]:
    """Return the overrides of flags without the resources that are unchanged, or belong to a finished job.

    Args:
        overrides: of the flags, among which only ``--fill-allocation`` sets the numbers of tasks.
        later: the overrides of ``--set``.
        recipe: the run's recorded recipe.
        run_url: the run.
        request: the options of ``resume``. A finished training that goes back has steps to do again.
    """
    values = read_recipe_values(run_url)
    sizes = [override for override in overrides if override.path[2:] == ("resources",)]
    others = [override for override in overrides if override not in sizes]
    before = read_mapping(values.mapping, "jobs")
    changed = preview_overrides(values, others)
    changed = preview_overrides(changed, expand_overrides(changed, later))
    after = read_mapping(changed.mapping, "jobs")
    going_back = find_training_to_take_back(recipe, run_url, request.from_step, request.jobs)
    folders = folders_of(run_url)

    def is_needed(size: Override) -> bool:
        name = str(size.path[1])
        if before.get(name) != after.get(name) or name == going_back:
            return True
        if name in folders and has_manifest(folders[name].url):
            return False
        written = read_mapping(read_mapping(before, name), "resources")
        return any(written.get(key) != value for key, value in size.value.items())

    return [override for override in overrides if override in others or is_needed(override)]
