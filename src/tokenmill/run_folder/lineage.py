"""The dependency graph of jobs across runs: where a result came from, and which other runs read it.

A job can depend on another job in three ways, each recorded in different files:

    parents     wrote the job's inputs, whether named as results or by paths     job.yaml, plan.jsonl
    continued   training jobs whose checkpoints the job resumed from             starts.json
    referred    hold files that the job passes on as its own outputs             manifest.json

For the opposite direction, a run leaves a *note* in the folder ``readers`` of each job that it reads in
another run. ``tokenmill gc`` uses these notes to find the runs that still need a job.

Folders are returned at their current locations, even after a move (see ``files.places``). This module does
not import the code of any job.
"""

import glob
import json
import logging
import os
from collections.abc import Iterable

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.paths import (
    JobPath,
    is_job,
    locate_branch_point,
    locate_job_folder,
    locate_run_file,
    parse_job_path,
)
from tokenmill.run_folder.files.places import Relocator, describe_place, read_run_id, resolve_links
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.release import references_of
from tokenmill.run_folder.reading import list_sibling_folders
from tokenmill.run_folder.starts import ANCESTORS, TrainingStart, read_starts

READERS = "readers"
_log = logging.getLogger("tokenmill.driver")


def is_pretraining(folder: JobFolder) -> bool:
    """Return whether a job pretrains a model.

    This is known from the job's role, or from a start of the pretraining loop that the job has recorded.
    """
    return folder.job.kind.role == "pretraining" or any(
        start.is_of_pretraining for start in read_starts(folder.url)
    )


def is_import_in_place(job: Job) -> bool:
    """Return whether a job imports a model without copying it.

    Readers of such a job's checkpoint also need the files of its input ``model``.
    """
    return bool(job.config.get("in_place")) and job.kind.is_built_in_for("import")


def is_training(folder: JobFolder) -> bool:
    """Return whether a job trains a model. A job without a role counts if it has checkpoints."""
    if folder.job.kind.role:
        return folder.job.kind.is_training
    return any(name.startswith("step-") for name in storage.list_names(folder.at("progress")))


def find_writer(url: str) -> JobPath | None:
    """Return the job folder that a URL points into, directly or through symbolic links.

    Returns None if the URL is not in a job folder.
    """
    return parse_job_path(url) or parse_job_path(resolve_links(url))


def find_job(url: str, near: JobFolder) -> JobFolder | None:
    """Return the job whose folder contains ``url``, or None if there is no such job any more.

    ``near`` is the job that reads the URL.
    """
    path = find_writer(url)
    if path is None:
        return None
    # Also look for the job folder in the run of `near`, since the URL may come from a file that does not
    # record where the run was.
    urls = (path.job_url, locate_job_folder(near.run_url, path.folder_name))
    return next((JobFolder(url) for url in urls if is_job(url)), None)


def list_parents(folder: JobFolder) -> list[JobFolder]:
    """Return the jobs that wrote a job's inputs, including jobs whose folders were deleted."""
    input_urls = []
    for name, source in folder.sources.items():
        input_urls += source.urls
        has_paths = any(part.paths for part in (source, *source.parts))
        if has_paths and folder.num_shards() is not None:  # a glob or a folder of links may lead into runs
            # One file per folder is enough to find the job that wrote it.
            one_file_per_folder = {url.rpartition("/")[0]: url for url in folder.planned_files(name)}
            input_urls += one_file_per_folder.values()
    return open_writers(input_urls)


def list_continued(folder: JobFolder, start: TrainingStart) -> list[JobFolder]:
    """Return the existing training jobs whose steps ``start`` continues, the latest first."""
    if not start.step:
        return []
    ancestor_names = list(reversed(start.counters.get(ANCESTORS, ())))
    urls = [locate_job_folder(folder.run_url, name) for name in ancestor_names]
    if checkpoint_job := find_writer(start.checkpoint):
        # Compare by folder name, since the stored path is out of date after a move.
        folder_name = checkpoint_job.folder_name
        parent_urls = [parent.url for parent in list_parents(folder) if parent.folder_name == folder_name]
        url_in_this_run = locate_job_folder(folder.run_url, folder_name)
        urls = [*parent_urls, *urls] if parent_urls else [*urls, url_in_this_run]
    return [JobFolder(url) for url in dict.fromkeys(urls) if is_job(url)]


def list_referred(folder: JobFolder) -> list[JobFolder]:
    """Return the jobs whose files a complete job passes on as its own outputs."""
    return open_writers(folder.at(output["path"]) for output in references_of(folder.url))


def open_writers(urls: Iterable[str]) -> list[JobFolder]:
    """Return the jobs whose folders contain the given URLs, including jobs that were deleted."""
    paths = filter(None, map(find_writer, urls))
    return [JobFolder(url) for url in dict.fromkeys(path.job_url for path in paths)]


def list_ancestors(folders: Iterable[JobFolder]) -> list[JobFolder]:
    """Return all ancestors of the given jobs in any run, each once, including deleted jobs."""
    found: dict[str, JobFolder] = {}
    pending = list(folders)
    while pending:
        for ancestor in _list_direct_ancestors(pending.pop()):
            key = resolve_links(ancestor.url)
            if key not in found:
                found[key] = ancestor
                pending.append(ancestor)
    return list(found.values())


def _list_direct_ancestors(folder: JobFolder) -> list[JobFolder]:
    """Return a job's parents, and the training jobs that it continues or may have continued."""
    if not is_job(folder.url):
        return []
    starts = read_starts(folder.url)
    continued = [earlier for start in starts for earlier in list_continued(folder, start)]
    if branch_point := folder.job.branched_from:  # the branch point counts even before the job has started
        continued += open_writers([locate_branch_point(folder.run_url, branch_point)])
    elif not starts and folder.job.kind.role == "pretraining" and folder.done():
        # No start is recorded, so the job may have continued any other folder of the same job.
        continued = list_sibling_folders(folder.url)
    return [*list_parents(folder), *continued]


def register_reader(run_url: str, input_urls: Iterable[str]) -> None:
    """Record this run as a reader in each job of another local run that it reads.

    This lets ``gc`` on the other run find out that its results are still needed.
    """
    run_id = read_run_id(run_url)
    if not run_id:
        return
    for writer in open_writers(filter(storage.is_local, input_urls)):
        if resolve_links(writer.run_url) == resolve_links(run_url) or not is_job(writer.url):
            continue
        note_url = writer.at(READERS, f"{run_id}.json")
        try:
            registered_runs = _read_note(writer, note_url) if storage.exists(note_url) else {}
            # Copies of a run have the same id, and so share one note.
            copies = [copy_url for copy_url, is_found in registered_runs.items() if is_found]
            place = describe_place(writer.run_url, [*copies, run_url])
            storage.write_atomic(note_url, storage.dump_json(place))
        except (TokenmillError, OSError) as error:  # a colleague's run may be read-only
            _log.info(
                "cannot record in %s that this run reads it, so `gc` there may not see this run: %s",
                writer.url,
                error,
            )


def find_readers(folder: JobFolder) -> tuple[list[str], dict[str, str]]:
    """Find the runs that have registered as readers of a job.

    Returns:
        The folders of the runs that were found, and a mapping from each missing run to the URL of the
        file that registers it.
    """
    found = []
    missing = {}
    for name in storage.list_names(folder.at(READERS)):
        note_url = folder.at(READERS, name)
        try:
            readers = _read_note(folder, note_url)
        except TokenmillError:
            readers = {f"(unknown, since {note_url} cannot be read)": False}
        for run_url, is_found in readers.items():
            if is_found:
                found.append(run_url)
            else:
                missing[run_url] = note_url
    return found, missing


def _read_note(folder: JobFolder, url: str) -> dict[str, bool]:
    """Read a file that registers runs as readers of a job.

    Returns the current folder of each registered run, mapped to whether the run is found there.
    """
    content = storage.read_bytes(url)
    try:
        place = json.loads(content)
        relocator = Relocator(folder.run_url, place)
        run_ids = {relocator.locate_run(run_url): run_id for run_url, run_id in place["runs"].items()}
    except (ValueError, LookupError, TypeError, AttributeError):  # a damaged note counts as a missing run
        return {f"(unknown, since {url} is damaged)": False}
    return {run_url: read_run_id(run_url) == run_id for run_url, run_id in run_ids.items()}


def list_nearby_runs(run_urls: Iterable[str]) -> list[str]:
    """Return the real paths of the given runs and of all local runs in the same parent folders."""
    found = set(map(resolve_links, run_urls))
    for parent in {os.path.dirname(url) for url in found if storage.is_local(url)}:
        paths = glob.glob(locate_run_file(os.path.join(glob.escape(parent), "*")))
        found.update(resolve_links(os.path.dirname(path)) for path in paths)
    return sorted(found)
