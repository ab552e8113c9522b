"""The disk usage of runs and caches, and the large files that ``gc`` removes only on request.

imports               come back from their model when a job needs them
superseded results    of jobs with earlier options or inputs; they may never come back
"""

import contextlib
import functools
import glob
import itertools
import os
import re
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.environment import variable
from tokenmill.errors import TokenmillError
from tokenmill.html import units
from tokenmill.listing.locations import list_input, needs_pin
from tokenmill.object_store.names import MANIFEST_JSON, RUN_JSON
from tokenmill.run_folder.changes import changed_inputs
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.files.removal import ANY_JOB_FILE, Remover
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.release import references_of
from tokenmill.run_folder.reading import folders_of, read_run, skip_if_damaged

__all__: list[str] = []

MAX_MEASURED_FILES = 5000
"""Of a cache, or of a run in a list, which must stay quick on a parallel file system."""


@dataclass(frozen=True, kw_only=True)
class DiskUse:
    """Size of some local folders; a file with several names counts once."""

    num_bytes: int
    shared_bytes: int
    """Of these, the bytes of files that have another name elsewhere, and are freed with the last."""
    num_files: int
    is_partial: bool = False
    """True if there are more files than were measured."""

    @property
    def freed_bytes(self) -> int:
        """The bytes that removing these files would free."""
        return self.num_bytes - self.shared_bytes

    def describe(self) -> str:
        """Return the size as text."""
        prefix = "over " if self.is_partial else ""
        return prefix + units.size(self.num_bytes)


class DiskMeter:
    """Adds up the sizes of files, of which some may be hard links to others."""

    def __init__(self) -> None:
        self._num_bytes = 0
        self._num_files = 0
        self._shared: dict[tuple[int, int], tuple[int, int]] = {}
        """Device and inode -> the number of names that have not been added, and the size."""

    def add(self, status: os.stat_result) -> int:
        """Add a name of a file; return the bytes that are freed if it goes after all that were added."""
        key = (status.st_dev, status.st_ino)
        self._num_files += 1
        if key not in self._shared:
            self._num_bytes += status.st_size
        num_names, _ = self._shared.pop(key, (status.st_nlink, 0))
        if num_names <= 1:
            return status.st_size
        self._shared[key] = (num_names - 1, status.st_size)
        return 0

    def total(self) -> DiskUse:
        """Return the size of all that was added."""
        shared = sum(size for _, size in self._shared.values())
        return DiskUse(num_bytes=self._num_bytes, shared_bytes=shared, num_files=self._num_files)


def measure_folders(
    urls: Iterable[str], max_files: int | None = None, also: DiskMeter | None = None
) -> DiskUse:
    """Return the size of local folders, or of their first ``max_files`` files; links are not followed.

    The files are added to the meter ``also`` too.
    """
    meter = DiskMeter()
    files = (each for url in urls if storage.is_local(url) for each in _stat_files(url))
    for status in itertools.islice(files, max_files):
        meter.add(status)
        if also is not None:
            also.add(status)
    return replace(meter.total(), is_partial=next(files, None) is not None)


def stat_imported_weights(run_url: str) -> dict[str, list[os.stat_result]]:
    """Return the status of the files of each import of a local run, by its job and port."""
    found: dict[str, list[os.stat_result]] = {}
    folders = folders_of(run_url) if storage.is_local(run_url) else {}
    for name, folder in folders.items():
        manifest = folder.manifest()
        for output in manifest["outputs"] if manifest and _is_import(folder.job) else ():
            with contextlib.suppress(OSError):  # it is released already
                status = os.lstat(storage.local_path(folder.at(output["path"])))
                found.setdefault(f"{name}.{output['name'].partition('/')[0]}", []).append(status)
    return found


def _stat_files(url: str) -> Iterator[os.stat_result]:
    walk = os.walk(storage.local_path(url))
    for path in (os.path.join(folder, name) for folder, _, names in walk for name in names):
        with contextlib.suppress(OSError):  # a task has just removed it
            status = os.lstat(path)
            if stat.S_ISREG(status.st_mode):
                yield status


def measure_caches() -> dict[str, DiskUse]:
    """Return the size of tokenmill's cache and the Hub's by their folders, if these hold anything."""
    home = variable("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    hub_home = variable("HF_HOME") or os.path.join(home, "huggingface")
    folders = [os.path.join(home, "tokenmill"), variable("HF_HUB_CACHE") or os.path.join(hub_home, "hub")]
    sizes = {folder: measure_folders([os.path.expanduser(folder)], MAX_MEASURED_FILES) for folder in folders}
    return {folder: use for folder, use in sizes.items() if use.num_bytes}


class ReadResults:
    """The job folders that some runs, and the runs beside each, have as inputs; read when first needed."""

    def __init__(self, run_urls: Sequence[str], problems: Sequence[str], warn: Callable[[str], None]) -> None:
        """``problems`` are the reasons why ``run_urls`` may lack runs."""
        self._run_urls = run_urls
        self._problems = list(problems)
        self._warn = warn

    @functools.cached_property
    def folders(self) -> frozenset[str] | None:
        """Their real paths; None, after a warning, if a run cannot be read and so may need any."""
        parents = {os.path.dirname(_real(url)) for url in self._run_urls if storage.is_local(url)}
        patterns = (os.path.join(glob.escape(parent), "*", RUN_JSON) for parent in parents)
        beside = {os.path.dirname(path) for pattern in patterns for path in glob.glob(pattern)}
        found: set[str] = set()
        for url in sorted(beside | set(map(_real, self._run_urls))):
            try:
                found |= _find_input_folders(url)
            except (TokenmillError, OSError, LookupError, TypeError, ValueError, AttributeError):
                self._problems.append(f"the {RUN_JSON} of {url} cannot be read")
        for problem in self._problems:
            self._warn(
                f"warning: imports and superseded results stay, since an unknown run may read them: "
                f"{problem}. Repair that folder, or move it elsewhere"
            )
        return None if self._problems else frozenset(found)


def _find_input_folders(run_url: str) -> set[str]:
    run = read_run(run_url)
    if "tokenmill" not in run and "recipe" not in run:  # another program's
        return set()
    urls = [result["folder"] for result in run["recipe"].get("results", {}).values()]
    urls += [url for given in run["recipe"]["inputs"].values() for url in given]
    matches = (re.match(r".*/jobs/[^/]+", _real(url)) for url in urls)
    return {match[0] for match in matches if match}


def with_released_imports(jobs: Iterable[Job], run_url: str, read: ReadResults) -> tuple[Job, ...]:
    """Return the jobs with the weights of those imports released that are no result and can be made again."""
    free = _find_free_imports(run_url, read)
    return tuple(
        replace(job, release=(*job.release, "checkpoint")) if job.name in free else job for job in jobs
    )


def stat_free_imports(run_url: str, read: ReadResults) -> list[os.stat_result]:
    """Return the status of the imported weights that ``--release`` would remove from a complete local run."""
    folders = folders_of(run_url) if storage.is_local(run_url) else {}
    if not folders or not all(has_manifest(folder.url) for folder in folders.values()):
        return []
    free = [name for name in _find_free_imports(run_url, read) if "checkpoint" not in folders[name].job.keep]
    files = stat_imported_weights(run_url) if free else {}
    return [status for name in free for status in files.get(f"{name}.checkpoint", ())]


def _only_evaluates(folders: Collection[JobFolder]) -> bool:
    """Return whether the jobs of a complete run are evaluations and their imports."""
    if not all(has_manifest(folder.url) for folder in folders):
        return False
    others = [folder.job for folder in folders if not _is_import(folder.job)]
    return bool(others) and all(job.entry.startswith("tokenmill.evaluation.") for job in others)


def _find_free_imports(run_url: str, read: ReadResults) -> list[str]:
    folders = folders_of(run_url)
    models = [name for name, folder in folders.items() if _has_port(folder, "checkpoint")]
    # The last checkpoint is the run's model, and an unmerged adapter is of no use without its base.
    if models and not _only_evaluates(folders.values()):
        models.pop()
    imports = [name for name in models if _is_import(folders[name].job)]
    if not imports or read.folders is None:
        return []
    needed = set(read.folders)
    for folder in folders.values():
        if _has_port(folder, "adapter") and not _has_port(folder, "checkpoint"):
            needed |= {_real(source.folder) for source in folder.sources.values() if source.folder}
    return [name for name in imports if _real(folders[name].url) not in needed and _has_source(folders[name])]


def _has_port(folder: JobFolder, port: str) -> bool:
    outputs = (folder.manifest() or {}).get("outputs", ())
    return any(output["name"].startswith(f"{port}/") for output in outputs)


def _has_source(folder: JobFolder) -> bool:
    """Return whether the model of an import is on the Hub, or on disk as it was."""
    paths = folder.sources["model"].paths
    if any(map(needs_pin, paths)):
        return all(map(storage.is_hub_model, paths))
    present = {file.url for path in paths for file in list_input(path)}
    num_planned = len(folder.planned_files("model"))
    return bool(present) and len(present) == num_planned and not changed_inputs(folder)


def _real(url: str) -> str:
    return os.path.realpath(storage.local_path(url)) if storage.is_local(url) else url


def list_earlier_jobs(run_url: str) -> set[str]:
    """Return the names of the job folders that are no part of a run as it is now."""
    names = storage.list_names(storage.join(storage.absolute(run_url), "jobs"))
    return set(names) - {folder.url.rpartition("/")[2] for folder in folders_of(run_url).values()}


def find_superseded(run_url: str, read: ReadResults) -> list[JobFolder]:
    """Return the folders of a run's jobs with earlier options or inputs that nothing needs any more.

    There are none while a job is incomplete: it may continue from them, and they may hold the only model.
    """
    current = folders_of(run_url).values()
    jobs_url = storage.join(storage.absolute(run_url), "jobs")
    names = list_earlier_jobs(run_url)
    if not names or not all(has_manifest(folder.url) for folder in current) or read.folders is None:
        return []
    folders = [JobFolder(storage.join(jobs_url, name)) for name in sorted(names)]
    needed = set(read.folders) & {_real(folder.url) for folder in folders}
    for url in [*(folder.url for folder in current), *needed]:
        with skip_if_damaged(url):
            paths = [os.path.normpath(each["path"]).split("/") for each in references_of(url)]
            needed |= {_real(storage.join(url.rpartition("/")[0], path[1])) for path in paths}
    return [folder for folder in folders if is_job(folder.url) and _real(folder.url) not in needed]


def remove_job(folder: JobFolder) -> None:
    """Remove a local job's folder, commits first, so that no interruption leaves it complete but empty."""
    remover = Remover(folder.url, ANY_JOB_FILE)
    if remover.is_inside() and remover.remove(MANIFEST_JSON):
        for name in ("done", "progress", "data"):
            remover.remove_tree(name)
        remover.remove_tree()


def _is_import(job: Job) -> bool:
    """Return whether a job is tokenmill's import of a model; a user's entry is not loaded to find out."""
    if "model" not in job.inputs or not job.entry.startswith("tokenmill."):
        return False
    return role_of_entry(job.entry).name == "import"
