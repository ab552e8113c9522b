"""Refuse a search for mixture weights whose targets are also among its sources.

The small models would train on the text that judges them, so the weights would favour the source that has it.
"""

from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.listing.locations import list_input


def refuse_targets_in_sources(recipe: Recipe) -> None:
    """Raise InputError if a file is in both of the recipe inputs ``sources`` and ``targets``."""
    roles = [role_of_entry(job.entry).name for job in recipe.jobs if "targets" in job.inputs]
    if "experiment" not in roles:
        return
    targets = _list_urls(recipe, "targets")
    if not targets:
        return
    if shared := targets & _list_urls(recipe, "sources"):
        raise InputError(
            "a target file is also in a source, so the models would be judged on their training data",
            where="inputs.targets",
            got=min(shared),
            fix="move the targets out of the sources, or list the other sources: --data data/web data/code",
        )


def _list_urls(recipe: Recipe, name: str) -> set[str]:
    return {file.url for path in recipe.inputs.get(name, ()) for file in list_input(path)}
