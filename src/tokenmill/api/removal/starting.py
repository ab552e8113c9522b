"""The check for removals at the start of every run, which costs a run without any next to nothing."""

from tokenmill import storage
from tokenmill.run_folder.files.paths import find_run, has_manifest
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.removals import has_removals, list_input_urls, refuse_unfinished
from tokenmill.training.samples.cuts import refuse_changed_data

__all__: list[str] = []


def refuse_changed_runs(recipe: Recipe, run_dir: str) -> None:
    """Refuse before any job is queued what a removal forbids; the driver and the training check again.

    Raises:
        IdentityError: a removal is unfinished, or has cut the shards of a stopped training.
    """
    run_url = storage.absolute(run_dir)
    refuse_unfinished(run_url, list_input_urls(recipe))
    if not any(map(has_removals, {run_url, *map(find_run, list_input_urls(recipe))} - {""})):
        return
    for node in lay_out(recipe, run_url).values():
        if not has_manifest(node.folder.url):
            refuse_changed_data(node.folder)
