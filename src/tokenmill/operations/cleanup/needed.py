"""Find the job folders that some run still needs.

`tokenmill gc` asks this module before it deletes results. The search covers the given runs, the runs in the
same parent folders, and the runs that have registered as readers of their results. A folder is needed if a
recipe reads it, if another job refers to its files, or if a result that stays descends from it. In case of
doubt a folder counts as needed, and a warning says why.

A *superseded* job is one that its run no longer uses, because the options or inputs have changed.
"""

import functools
import shlex
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.bases import list_job_bases
from tokenmill.run_folder.files.paths import has_manifest, is_job, parse_job_path
from tokenmill.run_folder.files.places import read_run_id, resolve_links
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import (
    find_readers,
    is_training,
    list_ancestors,
    list_nearby_runs,
    list_parents,
    list_referred,
    open_writers,
)
from tokenmill.run_folder.quota.release import references_of
from tokenmill.run_folder.reading import folders_of, list_job_folders, read_run
from tokenmill.run_folder.republishing import list_publications
from tokenmill.storage.names import RUN_JSON

_READ_ERRORS = (TokenmillError, OSError, LookupError, TypeError, ValueError, AttributeError)
"""Errors that reading a run's missing or malformed records may raise."""


class _FolderSet:
    """A set of job folders that also matches the folders that a member could be confused with.

    A member is stored as its run's id and its folder name, so it matches the same job in copies of its run. A
    member that no longer exists is stored without an id, and matches all job folders of the same name.
    """

    def __init__(self) -> None:
        self._keys: set[tuple[float | None, str]] = set()
        self._read_id = functools.cache(read_run_id)

    def add(self, folders: Iterable[JobFolder]) -> None:
        for folder in folders:
            run_id = self._read_id(folder.run_url) if is_job(folder.url) else None
            self._keys.add((run_id, folder.folder_name))

    def __contains__(self, folder: JobFolder) -> bool:
        return any(
            (run_id, folder.folder_name) in self._keys for run_id in (None, self._read_id(folder.run_url))
        )


@dataclass(kw_only=True)
class _Uses:
    """The job folders that the searched runs use, by kind of use."""

    runs: list[str]
    """The runs that were searched."""
    has_lost_readers: bool = False
    """Whether a run that has read some of the results cannot be found."""
    read: _FolderSet = field(default_factory=_FolderSet)
    """Jobs whose results are inputs of recipes, or base models of adapters."""
    referred: _FolderSet = field(default_factory=_FolderSet)
    """Jobs with files that are also outputs of other jobs."""
    ancestors: _FolderSet = field(default_factory=_FolderSet)
    """Jobs from which a kept result descends."""
    checkpoints: set[tuple[str, str]] = field(default_factory=set)
    """Permanent checkpoints in the history of a kept training job, as (job folder name, path within it)."""

    def add(self, remaining: Sequence[JobFolder], read: Sequence[JobFolder]) -> None:
        """Record the jobs whose results recipes ``read``, and the dependencies of all jobs that are kept.

        ``remaining`` are the job folders of a run that will not be deleted.
        """
        kept = [*remaining, *read]
        self.read.add(read)
        self.ancestors.add(list_ancestors(kept))
        for folder in kept:
            if is_job(folder.url) and is_training(folder):
                # A training job needs only some checkpoints of earlier jobs, not all their files.
                self.checkpoints |= _list_permanent_checkpoints(folder)
            else:
                self.referred.add(list_referred(folder))
            # An adapter is useless without its base model.
            bases = list_job_bases(folder.url)
            self.read.add(open_writers(url for url in bases if not url.startswith(f"{folder.url}/")))
            if has_port(folder, "adapter") and not has_port(folder, "checkpoint"):
                self.read.add(list_parents(folder))

    def add_matches(self, folders: Sequence[JobFolder]) -> None:
        """Add the dependencies of job folders that were matched only by name.

        This happens after a run folder was moved.
        """
        # Adding a folder may mark further folders as read, so repeat until none is new.
        unmatched = list(folders)
        while newly_read := [folder for folder in unmatched if folder in self.read]:
            unmatched = [folder for folder in unmatched if folder not in self.read]
            self.add([], newly_read)
        self.ancestors.add(list_ancestors(folder for folder in unmatched if folder in self.ancestors))


class NeededResults:
    """Answers whether any known run still needs a job folder.

    The runs are searched once, at the first question.

    Args:
        run_urls: the runs that ``gc`` works on.
        problems: the reasons why ``run_urls`` may be incomplete.
        warn: called with each reason for keeping something in case of doubt.
        drops_superseded: whether the superseded jobs of these runs are being deleted, so that their own
            dependencies do not count.
    """

    def __init__(
        self,
        run_urls: Sequence[str],
        problems: Sequence[str],
        warn: Callable[[str], None],
        *,
        drops_superseded: bool,
    ) -> None:
        self._run_urls = sorted(map(resolve_links, run_urls))
        self._problems = list(problems)
        self._warn = warn
        self._drops_superseded = drops_superseded
        self._lost_readers: dict[str, dict[str, str]] = {}
        """For each job folder, the reading runs that cannot be found, with the files that register them."""
        self.has_failed = False
        """Whether a question was asked while a run was unreadable, so that all results count as needed."""

    def is_read(self, folder: JobFolder) -> bool:
        """Return whether a job's results may be the input of a recipe or the base model of an adapter."""
        if self._uses is None:
            return True
        for run_url, registration_file in self._lost_readers.pop(resolve_links(folder.url), {}).items():
            self._warn(
                f"warning: {folder.url} is kept, since the run {run_url} read it and cannot be found. If "
                f"that run was moved, `tokenmill resume` in its new place records that. If it was deleted:\n"
                f"  fix: rm {shlex.quote(registration_file)}"
            )
        return folder in self._uses.read

    def needs_all_files(self, folder: JobFolder) -> bool:
        """Return whether all files must be kept of a job that its run no longer uses."""
        return self.is_read(folder) or self._uses is None or folder in self._uses.referred

    def keeps_checkpoint(self, folder: JobFolder, path: str) -> bool:
        """Return whether ``path`` in an earlier job is a checkpoint that a kept training job still needs."""
        return self._uses is None or (folder.folder_name, path) in self._uses.checkpoints

    def is_ancestor(self, folder: JobFolder) -> bool:
        """Return whether any result that is kept may descend from a job."""
        return self._uses is None or folder in self._uses.ancestors

    def list_searched_runs(self) -> list[str] | None:
        """Return all runs that may read results of the given runs, or None if some are unknown."""
        return None if self._uses is None or self._uses.has_lost_readers else self._uses.runs

    @functools.cached_property
    def _uses(self) -> _Uses | None:
        """Search all runs for the job folders that they use.

        Returns None, after a warning, if a run cannot be read. Such a run may need any folder.
        """
        runs = list_nearby_runs(self._run_urls)
        uses = _Uses(runs=runs)
        # `runs` grows during the loop, so that readers of readers are searched too.
        for url in runs:
            try:
                self._add_run(url, uses)
                runs += sorted(self._find_readers(url, uses).difference(runs))
            except _READ_ERRORS:
                self._problems.append(f"the {RUN_JSON} of {url}, or one of its jobs, cannot be read")
        try:
            uses.add_matches([folder for url in runs for folder in list_job_folders(url)])
        except _READ_ERRORS as error:
            self._problems = self._problems or [f"the records of a job cannot be read ({error})"]
        for problem in self._problems:
            self._warn(
                "warning: intermediate results, imports and superseded results are kept, since an unreadable "
                f"run may use them: {problem}. Repair that folder, or move it elsewhere"
            )
        self.has_failed = bool(self._problems)
        return None if self.has_failed else uses

    def _find_readers(self, run_url: str, uses: _Uses) -> set[str]:
        """Return the runs that have read a run's results. Results whose reader cannot be found are kept."""
        readers: set[str] = set()
        for folder in list_job_folders(run_url):
            found_readers, lost_readers = find_readers(folder)
            readers.update(map(resolve_links, found_readers))
            if lost_readers:
                self._lost_readers[resolve_links(folder.url)] = lost_readers
                uses.has_lost_readers = True
                uses.add([], [folder])
        return readers

    def _add_run(self, run_url: str, uses: _Uses) -> None:
        """Add the job folders that one run uses to ``uses``."""
        run = read_run(run_url)
        if "tokenmill" not in run and "recipe" not in run:  # the file belongs to another program
            return

        # All job folders of the run remain, unless its superseded jobs are about to be deleted.
        remaining = list(folders_of(run_url).values())
        loses_superseded = self._drops_superseded and run_url in self._run_urls and is_complete(run_url)
        if not loses_superseded:
            remaining = list_job_folders(run_url)

        # The run reads the jobs that wrote its recipe's inputs, and each parent that is not a job's source
        # within the run.
        input_urls = [result["folder"] for result in run["recipe"].get("results", {}).values()]
        input_urls += [url for urls in run["recipe"]["inputs"].values() for url in urls]
        read_jobs = open_writers(input_urls)
        for folder in remaining:
            source_folders = {source.folder for source in folder.sources.values()}
            read_jobs += [parent for parent in list_parents(folder) if parent.url not in source_folders]
        uses.add(remaining, read_jobs)

        # Keep the jobs that have published a dataset. Without them, a later removal of documents could not
        # name that dataset.
        possible_publishers = [
            folder
            for folder in list_job_folders(run_url)
            if has_port(folder, "card") or has_port(folder, "folder")
        ]
        publications = list(list_publications([*possible_publishers, *folders_of(run_url).values()]).values())
        uses.ancestors.add([*publications, *list_ancestors(publications)])


def _list_permanent_checkpoints(folder: JobFolder) -> set[tuple[str, str]]:
    """Return the permanent and referenced checkpoints of a training job, as (job folder name, path)."""
    urls = [saved.url for saved in TrainingHistory(folder).checkpoints if saved.is_permanent]
    urls += [folder.at(output["path"]).rpartition("/")[0] for output in references_of(folder.url)]
    return {(path.folder_name, path.inner) for path in map(parse_job_path, urls) if path}


def is_complete(run_url: str) -> bool:
    """Return whether all current jobs of a run are complete."""
    return all(has_manifest(folder.url) for folder in folders_of(run_url).values())


def has_port(folder: JobFolder, port: str) -> bool:
    """Return whether a job is complete and has an output named ``port``."""
    outputs = (folder.manifest() or {}).get("outputs", ())
    return any(output["name"].startswith(f"{port}/") for output in outputs)
