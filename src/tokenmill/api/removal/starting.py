"""The check at the start of every run for anything that a removal forbids.

A *removal* is the deletion of documents from a run's files by ``tokenmill remove``. ``api.driving`` calls the
check before any job is queued. It costs almost nothing for a run without removals.
"""

from tokenmill import storage
from tokenmill.run_folder.files.paths import find_run, has_manifest
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.removals import has_removals, list_input_urls, refuse_unfinished
from tokenmill.training.samples.cuts import refuse_changed_data


def refuse_changed_runs(recipe: Recipe, run_dir: str) -> None:
    """Refuse to start a run that a removal has blocked. The driver and the training job check again later.

    Raises:
        IdentityError: a removal is unfinished, or has deleted tokens that a stopped training job reads.
    """
    run_url = storage.absolute(run_dir)
    refuse_unfinished(run_url, list_input_urls(recipe))
    # This run, and the runs whose files it reads. `find_run` returns "" for a file outside any run.
    related_runs = {run_url, *map(find_run, list_input_urls(recipe))} - {""}
    if not any(map(has_removals, related_runs)):
        return
    for node in lay_out(recipe, run_url).values():
        if not has_manifest(node.folder.url):
            refuse_changed_data(node.folder)
