"""Find and delete the results of earlier options and inputs, for ``tokenmill gc --superseded``.

A job is *superseded* if its run no longer uses it. If no kept result descends from such a job, its whole
folder is deleted. Otherwise it loses only its weights, since ``training-summary``, ``samples`` and ``remove``
read its records and data. Permanent checkpoints in the history of the kept result are not deleted either.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.operations.cleanup.imports import may_be_last_copy
from tokenmill.operations.cleanup.needed import NeededResults, is_complete
from tokenmill.run_folder.files.bases import COPY_FOLDER
from tokenmill.run_folder.files.layout import is_reference
from tokenmill.run_folder.files.marks import mark_superseded
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.files.removal import ANY_JOB_FILE, CHECKPOINT_FILE, Remover
from tokenmill.run_folder.holds import IN_USE, read_holds
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import find_earlier_calls, folders_of, list_job_folders
from tokenmill.run_folder.starts import read_starts
from tokenmill.storage.names import MANIFEST_JSON

_CHECKPOINT_PATH = re.compile(
    rf"progress/(newest\.json|({COPY_FOLDER}|(kept/)?(step|best|merged)-[^/]+)/(.+/)?{CHECKPOINT_FILE})"
)
"""Matches the paths of a job's checkpoint files, and of the file that names its newest checkpoint."""


@dataclass(frozen=True)
class SupersededJob:
    """A job that its run no longer uses, and whose folder, or only whose weights, can be deleted."""

    folder: JobFolder
    weights: Sequence[str] = ()
    """Paths of the weights to delete. If empty, the whole folder is deleted."""

    @property
    def urls(self) -> list[str]:
        """URLs of the files or the folder that ``remove`` deletes."""
        return [self.folder.at(path) for path in self.weights] or [self.folder.url]

    def remove(self) -> None:
        """Delete the job's weights or its whole folder.

        The order ensures that an interruption does not leave a job that looks complete but has no files.
        """
        remover = Remover(self.folder.url, ANY_JOB_FILE)
        if not remover.is_inside():
            return
        if self.weights:
            self.folder.upgrade()
            for port in {port for port, _ in _list_outputs(self.folder, is_weights=True)}:
                mark_superseded(self.folder.url, port)
            # Delete the JSON index first, so that a partly deleted checkpoint is not mistaken for a whole
            # one.
            remover.remove_all(sorted(self.weights, key=lambda path: (not path.endswith(".json"), path)))
        elif remover.remove(MANIFEST_JSON):
            for name in ("done", "progress", "data"):
                remover.remove_tree(name)
            remover.remove_tree()


def list_earlier_jobs(run_url: str) -> list[JobFolder]:
    """Return the job folders in a run's folder that the run no longer uses."""
    current = {folder.url for folder in (folders_of(run_url) | find_earlier_calls(run_url)).values()}
    return [folder for folder in list_job_folders(storage.absolute(run_url)) if folder.url not in current]


def find_superseded(run_url: str, needed: NeededResults) -> tuple[list[SupersededJob], dict[str, str]]:
    """Decide which jobs can be deleted, among those that a local run no longer uses.

    Nothing can be deleted while the run is incomplete. Its jobs may continue from superseded ones, which may
    also hold the only model.

    Returns:
        The jobs to delete wholly or in part, and the reason for each folder that is kept, by its URL.
    """
    if not is_complete(run_url):
        return [], {}
    deletable = []
    reasons = {}
    for folder in list_earlier_jobs(run_url):
        if needed.needs_all_files(folder):
            reasons[folder.url] = "another job or run may read its results"
        elif IN_USE in read_holds(folder.at("progress")).values():
            reasons[folder.url] = "a command or a job is reading one of its checkpoints"
        elif may_be_last_copy(folder):
            reasons[folder.url] = "it may be the last copy of an imported model"
        elif not needed.is_ancestor(folder):
            deletable.append(SupersededJob(folder))
        else:
            reasons[folder.url] = "its records and data are the history of a later result"
            if weights := _list_unneeded_weights(folder, needed):
                deletable.append(SupersededJob(folder, weights))
    return deletable, reasons


def _list_unneeded_weights(folder: JobFolder, needed: NeededResults) -> list[str]:
    """Return the paths of a job's weights, without its permanent checkpoints and their copy of a base."""
    paths = _list_weights(folder)
    unneeded = [path for path in paths if not needed.keeps_checkpoint(folder, path.rpartition("/")[0])]
    if unneeded == paths:
        return paths
    return [path for path in unneeded if not path.startswith(f"progress/{COPY_FOLDER}/")]


def _list_weights(folder: JobFolder) -> list[str]:
    """Return the paths of the weights of a built-in training job.

    The list is empty unless the job's other records hold its whole history.
    """
    kind = folder.job.kind
    if not kind.is_built_in or kind.stage not in ("training", "alignment"):
        return []
    # The history is in the curve files. Pretraining also needs its records of starts, and any other job may
    # have a manifest instead.
    if kind.role == "pretraining":
        if not read_starts(folder.url) or not storage.list_names(folder.at("curves")):
            return []
    elif not has_manifest(folder.url) and not storage.list_names(folder.at("curves")):
        return []

    # Take the checkpoints and the job's own weight outputs, but no file that is another kind of output.
    root = storage.local_path(folder.url)
    progress_paths = (path.relative_to(root).as_posix() for path in root.glob("progress/**/*"))
    paths = set(filter(_CHECKPOINT_PATH.fullmatch, progress_paths))
    paths |= {path for _, path in _list_outputs(folder, is_weights=True) if not is_reference(path)}
    paths -= {path for _, path in _list_outputs(folder, is_weights=False)}
    return sorted(path for path in paths if storage.exists(folder.at(path)))


def _list_outputs(folder: JobFolder, *, is_weights: bool) -> Iterator[tuple[str, str]]:
    """Yield the port and the path of a job's weights, or of its other outputs."""
    for output in (folder.manifest() or {}).get("outputs", ()):
        port = output["name"].partition("/")[0]
        if (folder.job.kind.find_content(port) == "weights") == is_weights:
            yield port, output["path"]
