"""Find the imported models whose weights ``tokenmill gc --release`` may delete.

An *import* is a job that converts an external model to a checkpoint. To *release* its weights is to delete
them while keeping the job's records, so that the model is imported again when a job needs it. That is safe
only if the source still exists and no run reads the weights.
"""

import contextlib
import os
from collections.abc import Collection, Iterable
from dataclasses import replace

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.operations.cleanup.needed import NeededResults, has_port
from tokenmill.run_folder.changes import changed_inputs
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.locations import is_local_input, list_input
from tokenmill.run_folder.reading import folders_of


def stat_imported_weights(run_url: str) -> dict[str, list[os.stat_result]]:
    """Return the ``lstat`` of the output files of each import job of a local run, by ``job.port``."""
    stats_by_output: dict[str, list[os.stat_result]] = {}
    folders = folders_of(run_url) if storage.is_local(run_url) else {}
    for name, folder in folders.items():
        manifest = folder.manifest()
        if not (manifest and _is_import(folder.job)):
            continue
        for output in manifest["outputs"]:
            with contextlib.suppress(OSError):  # the file has been deleted already
                status = os.lstat(storage.local_path(folder.at(output["path"])))
                stats_by_output.setdefault(f"{name}.{output['name'].partition('/')[0]}", []).append(status)
    return stats_by_output


def with_released_imports(jobs: Iterable[Job], run_url: str, needed: NeededResults) -> tuple[Job, ...]:
    """Return the jobs, with the imported weights that can be deleted added to their ``release`` option.

    These are the weights that are not the run's resulting model, that no run reads, and that can be imported
    again.
    """
    deletable_imports = _find_deletable_imports(run_url, needed)
    return tuple(
        replace(job, release=(*job.release, "checkpoint")) if job.name in deletable_imports else job
        for job in jobs
    )


def stat_free_imports(run_url: str, needed: NeededResults) -> list[os.stat_result]:
    """Return the ``lstat`` of the imported weights that ``--release`` would delete.

    The list is empty unless the run is local and complete.
    """
    folders = folders_of(run_url) if storage.is_local(run_url) else {}
    if not folders or not all(has_manifest(folder.url) for folder in folders.values()):
        return []
    deletable_imports = [
        name
        for name in _find_deletable_imports(run_url, needed)
        if "checkpoint" not in folders[name].job.keep
    ]
    files = stat_imported_weights(run_url) if deletable_imports else {}
    return [status for name in deletable_imports for status in files.get(f"{name}.checkpoint", ())]


def may_be_last_copy(folder: JobFolder) -> bool:
    """Return whether a job holds imported weights that may not be recoverable from their source."""
    manifest = folder.manifest()
    if not manifest or not _is_import(folder.job):
        return False
    weights = [output["path"] for output in manifest["outputs"] if output["name"].startswith("checkpoint/")]
    if not any(storage.exists(folder.at(path)) for path in weights):
        return False
    try:
        return not _has_source(folder)
    except (TokenmillError, OSError):  # the weights cannot be imported again from an unreadable source
        return True


def _only_evaluates(folders: Collection[JobFolder]) -> bool:
    """Return whether a run is complete and has only evaluation jobs and imports."""
    if not all(has_manifest(folder.url) for folder in folders):
        return False
    non_import_jobs = [folder.job for folder in folders if not _is_import(folder.job)]
    return bool(non_import_jobs) and all(job.kind.stage == "evaluation" for job in non_import_jobs)


def _find_deletable_imports(run_url: str, needed: NeededResults) -> list[str]:
    """Return the names of the import jobs whose weights no run reads and that can be imported again."""
    folders = folders_of(run_url)
    model_jobs = [name for name, folder in folders.items() if has_port(folder, "checkpoint")]
    # The last checkpoint is the run's resulting model and is kept, unless the run only evaluates.
    if model_jobs and not _only_evaluates(folders.values()):
        model_jobs.pop()
    imports = [name for name in model_jobs if _is_import(folders[name].job)]
    return [name for name in imports if not needed.is_read(folders[name]) and _has_source(folders[name])]


def _has_source(folder: JobFolder) -> bool:
    """Return whether an import's source model is on the Hub, or still unchanged on disk."""
    if "adapter" in folder.sources:  # the merged weights may be all that is left of the adapter
        return False
    paths = folder.sources["model"].paths
    # A remote source counts only if it is a model on the Hub.
    if not all(map(is_local_input, paths)):
        return all(map(storage.is_hub_model, paths))
    present_files = {file.url for path in paths for file in list_input(path)}
    num_planned = len(folder.planned_files("model"))
    return bool(present_files) and len(present_files) == num_planned and not changed_inputs(folder)


def _is_import(job: Job) -> bool:
    return "model" in job.inputs and job.kind.is_built_in_for("import")
