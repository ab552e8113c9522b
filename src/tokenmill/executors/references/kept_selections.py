"""Let ``--keep-old-inputs`` keep a fine-tuning job whose validation rows were edited afterwards.

A fine-tuning job may select its best step on some rows. Its config, and so its identity, then has a digest of
those rows, the *selection*. A freshly loaded recipe has the digest of the current rows. ``references.edits``
calls this module to put the recorded digest back.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.errors import InputChangedError
from tokenmill.run_folder.changes import is_fresh
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import TASKS_OPTION
from tokenmill.run_folder.reading import folders_of, list_job_folders, skip_if_damaged

_SELECTION = "selection"


def keep_selections(recipe: Recipe, run_url: str) -> Recipe:
    """Give each fine-tuning job its recorded digest of the validation rows, if only that differs.

    The config's ``selection`` holds that digest. With the recorded value, the job finds its earlier folder.

    Raises:
        InputChangedError: such a job is unfinished, so it still needs the earlier rows.
    """
    for job in recipe.in_order():
        if job.kind.is_tuning and job.config.get(_SELECTION):
            recipe = _keep_selection(recipe, job, run_url)
    return recipe


def _keep_selection(recipe: Recipe, job: Job, run_url: str) -> Recipe:
    if not is_fresh(lay_out(recipe, run_url)[job.name].folder):
        return recipe
    for selection in _list_recorded_selections(job, run_url):
        earlier_job = replace(job, config={**job.config, _SELECTION: selection})
        earlier_recipe = replace(
            recipe, jobs=tuple(earlier_job if other.name == job.name else other for other in recipe.jobs)
        )
        folder = lay_out(earlier_recipe, run_url)[job.name].folder
        if has_manifest(folder.url):
            return earlier_recipe
        if not is_fresh(folder):
            raise InputChangedError(
                "the rows that select the best step have changed, and the unfinished training job still "
                "needs the old ones",
                where=f"job {job.name}",
                fix="restore the earlier files; to restart on the current ones, pass --use-new-inputs",
            )
    return recipe


def _list_recorded_selections(job: Job, run_url: str) -> list[Mapping[str, str]]:
    """Return the digests of validation rows that the job has recorded for files of the same names.

    The digest from the run's current folder comes first.
    """
    current = {folder.url for folder in folders_of(run_url).values()}
    selections = []
    for folder in sorted(list_job_folders(run_url, job.name), key=lambda folder: folder.url not in current):
        with skip_if_damaged(folder.url):
            recorded = folder.job.config
            has_same_size = recorded.get("metric_items") == job.config.get("metric_items")
            if (
                recorded.get(_SELECTION)
                and has_same_size
                and _name_files(recorded) <= _name_files(job.config)
            ):
                selections.append(recorded[_SELECTION])
    return selections


def _name_files(config: Mapping[str, Any]) -> set[str]:
    """Return the names of a config's task files, without their folders, which may have moved."""
    return {url.rpartition("/")[2] for source in config.get(TASKS_OPTION, ()) for url in source["items"]}
