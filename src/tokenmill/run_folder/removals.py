"""The marks that ``tokenmill remove`` leaves for drivers; ``data.removal`` does the work.

removals/unfinished               in the run: its files are between two states
jobs/JOB/removed/stale.json       tables that no longer fit once this job's documents are computed again
"""

import logging
import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import IdentityError
from tokenmill.run_folder.files.marks import mark_url
from tokenmill.run_folder.files.paths import find_run, split_job_url
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.jobs.job import Job, Recipe

__all__: list[str] = []

FOLDER = "removals"
UNFINISHED = f"{FOLDER}/unfinished"
RECORD_NAME = re.compile(r"\d+\.json")
JOB_SUBFOLDER = "removed"
STALE = f"{JOB_SUBFOLDER}/stale.json"
ENTRY_LISTS = ("domains", "urls", "patterns", "texts", "ids")
"""The fields of a record that hold what the user has named."""
RELEASED_MARK = storage.dump_json({"is_whole": True})
_log = logging.getLogger("tokenmill.driver")


def has_removals(run_url: str) -> bool:
    """Return whether documents have been removed from a run."""
    return bool(storage.list_names(storage.join(run_url, FOLDER)))


def differ_by_removals(
    before: Mapping[str, Sequence[Sequence[Any]]], after: Mapping[str, Sequence[Sequence[Any]]]
) -> bool:
    """Return whether two lists of a job's input files can differ only by what removals have taken out.

    Each input has rows of URL, logical name and size, as in a plan. A job that is computed again gives its
    files other URLs, so nothing but a removal changes a committed file in its place.
    """
    if {name: len(rows) for name, rows in before.items()} != {
        name: len(rows) for name, rows in after.items()
    }:
        return False
    pairs = [pair for name in before for pair in zip(before[name], after[name], strict=True)]
    if any(list(old[:2]) != list(new[:2]) for old, new in pairs):
        return False
    runs = set(filter(has_removals, {find_run(old[0]) for old, _ in pairs} - {""}))
    return bool(runs) and all(old[2] == new[2] or find_run(old[0]) in runs for old, new in pairs)


def is_merge(job: Job) -> bool:
    """Return whether a job merges token shards, in chunks whose borders a removal shifts."""
    return job.kind.is_built_in_for("tokens_merge")


def is_unfinished(run_url: str) -> bool:
    """Return whether a removal from a run has begun and not ended."""
    return storage.exists(storage.join(run_url, UNFINISHED))


def list_input_urls(recipe: Recipe) -> list[str]:
    """Return the paths of a recipe's inputs, and the job folders of those that are results of other runs."""
    paths = [url for urls in recipe.inputs.values() for url in urls]
    return [*paths, *(result.folder for result in recipe.results.values())]


def refuse_unfinished(run_url: str, input_urls: Iterable[str] = ()) -> None:
    """Raise ``IdentityError`` if a removal is unfinished in a run, or in one that some inputs lie in."""
    others = {find_run(url) for url in input_urls if not storage.is_web(url) and not storage.is_hub(url)}
    for url in [run_url, *sorted(others - {"", run_url})]:
        if is_unfinished(url):
            raise IdentityError(
                "a removal of documents from this run is unfinished",
                where=url,
                fix=f"wait until it has ended, or finish it: tokenmill remove {shlex.quote(url)} --yes",
            )


def copy_removals(run_url: str, new_url: str) -> None:
    """Give a run that repeats another its lists, so that the documents do not come back."""
    refuse_unfinished(run_url)
    for record in _read_records(run_url):
        _publish(new_url, record | {"shards": [], "trainings": []})


def list_earlier_runs(recipe: Recipe) -> list[str]:
    """Return the runs whose corpus a recipe continues, by its input ``earlier``."""
    results = (recipe.results.get(text) for text in recipe.inputs.get("earlier", ()))
    return [split_job_url(result.folder).run_url for result in results if result]


def inherit_removals(recipe: Recipe, run_url: str, *, has_begun: bool) -> None:
    """Give a run the lists of its earlier runs; once it has begun, warn of those that it lacks.

    A list that came later would not reach the finished files, and its record would claim that it had.
    """
    for earlier in list_earlier_runs(recipe):
        own = _read_records(run_url)
        known = {entry for record in own for entry in _list_entries(record)}
        missing = [record for record in _read_records(earlier) if not _list_entries(record) <= known]
        if missing and has_begun:
            _log.warning(
                "warning: documents were removed from %s after this run began, so it may have copies of "
                "them. Give the same entries to: tokenmill remove %s",
                *(earlier, shlex.quote(run_url)),
            )
            continue
        first = max((record["number"] for record in own), default=0) + 1
        for number, record in enumerate(missing, first):
            nothing_cut = {"num_documents": 0, "num_tokens": 0, "shards": [], "trainings": [], "left": []}
            origin = record.get("origin") or earlier
            _publish(run_url, record | nothing_cut | {"number": number, "origin": origin, "signed": []})


def _read_records(run_url: str) -> list[dict[str, Any]]:
    names = filter(RECORD_NAME.fullmatch, storage.list_names(storage.join(run_url, FOLDER)))
    return [storage.read_json(storage.join(run_url, FOLDER, name)) for name in sorted(names)]


def _list_entries(record: Mapping[str, Any]) -> set[tuple[str, str]]:
    return {(name, entry) for name in ENTRY_LISTS for entry in record.get(name, ())}


def _publish(run_url: str, record: Mapping[str, Any]) -> None:
    storage.publish_once(
        storage.join(run_url, FOLDER, f"{record['number']:04d}.json"), storage.dump_json(record)
    )


def release_stale_tables(job_url: str) -> bool:
    """Release the tables that refer to a job's documents by position; return whether there were any.

    The documents were released when a removal came, so it could not note where to leave gaps in them.
    """
    url = storage.join(job_url, STALE)
    if not storage.exists(url):
        return False
    for name, port in storage.read_json(url):
        other = storage.join(job_url.rpartition("/")[0], os.path.basename(name))
        if storage.list_names(other):
            storage.write_atomic(mark_url(other, os.path.basename(port)), RELEASED_MARK)
            prefix = storage.join(other, "data", os.path.basename(port))
            paths = (info.url.rpartition(f"/{name}/")[2] for info in storage.list_files(prefix))
            Remover(other).remove_all(paths)
    storage.remove(url)
    return True
