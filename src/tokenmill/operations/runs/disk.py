"""The disk that runs and caches take, and the large files that ``gc`` removes only on request.

imports               come back from their model when a job needs them
superseded results    of jobs with earlier options or inputs; they may never come back
"""

import contextlib
import glob
import itertools
import os
import re
import stat
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.environment import variable
from tokenmill.errors import TokenmillError
from tokenmill.executors.changes import changed_inputs
from tokenmill.executors.inputs.listing import list_input, needs_pin
from tokenmill.executors.job import Job
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.ports import role_of_entry
from tokenmill.executors.quota.release import references_of
from tokenmill.executors.quota.removal import JOB_FILE, Remover
from tokenmill.executors.record.files import has_manifest, is_job
from tokenmill.executors.run_state import folders_of, read_run, skip_if_damaged
from tokenmill.object_store.names import JOB_YAML, MANIFEST_JSON, RUN_JSON

__all__: list[str] = []

_RECORD_FOLDERS = (
    *(
        "attempts",
        "curves",
        "done",
        "exchange",
        "flight_recorder",
        "folded",
        "heartbeats",
        "leases",
        "logs",
        "progress",
    ),
    *("quarantine", "released", "status", "submissions", "verdicts", "withdrawn"),
)
_RECORD_FILES = r"(cancelled|forgiven|last_failure|last_modules|modules|now|pause|starts)\.json|plan\.jsonl"
_OWN_FILE = "|".join(
    [
        JOB_FILE,
        rf"({'|'.join(_RECORD_FOLDERS)})/.+",
        _RECORD_FILES,
        *map(re.escape, (JOB_YAML, MANIFEST_JSON)),
    ]
)
"""Pattern of the paths that tokenmill writes below a job's folder."""


@dataclass(frozen=True, kw_only=True)
class DiskUse:
    """Size of some local folders; a file with several names counts once."""

    num_bytes: int
    shared_bytes: int
    """Of these, the bytes of files that have another name elsewhere, and are freed with the last."""
    num_files: int


def measure_folders(urls: Iterable[str], max_files: int | None = None) -> DiskUse:
    """Return the size of local folders, or of their first ``max_files`` files; links are not followed."""
    num_bytes = 0
    num_files = 0
    linked: dict[tuple[int, int], tuple[int, int]] = {}
    files = (each for url in urls if storage.is_local(url) for each in _stat_files(url))
    for status in itertools.islice(files, max_files):
        num_files += 1
        key = (status.st_dev, status.st_ino)
        num_bytes += 0 if key in linked else status.st_size
        if status.st_nlink > 1:
            linked[key] = (linked.get(key, (status.st_nlink,))[0] - 1, status.st_size)
    shared = sum(size for num_elsewhere, size in linked.values() if num_elsewhere)
    return DiskUse(num_bytes=num_bytes, shared_bytes=shared, num_files=num_files)


def _stat_files(url: str) -> Iterator[os.stat_result]:
    walk = os.walk(storage.local_path(url))
    for path in (os.path.join(folder, name) for folder, _, names in walk for name in names):
        with contextlib.suppress(OSError):  # a task has just removed it
            status = os.lstat(path)
            if stat.S_ISREG(status.st_mode):
                yield status


def measure_caches() -> dict[str, int]:
    """Return the bytes of tokenmill's cache and the Hub's by their folders, if these hold anything."""
    home = variable("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    hub_home = variable("HF_HOME") or os.path.join(home, "huggingface")
    folders = [os.path.join(home, "tokenmill"), variable("HF_HUB_CACHE") or os.path.join(hub_home, "hub")]
    sizes = {folder: measure_folders([os.path.expanduser(folder)]).num_bytes for folder in folders}
    return {folder: size for folder, size in sizes.items() if size}


def with_released_imports(jobs: Iterable[Job], run_url: str) -> tuple[Job, ...]:
    """Return the jobs with the weights of those imports released that are no result and can be made again."""
    folders = folders_of(run_url)
    models = [name for name, folder in folders.items() if _has_port(folder, "checkpoint")]
    # The last checkpoint is the run's model, and an unmerged adapter is of no use without its base.
    imports = [name for name in models[:-1] if _is_import(folders[name].job)]
    needed = _find_read_by_others(run_url) if imports else set()
    for folder in folders.values() if imports else ():
        if _has_port(folder, "adapter") and not _has_port(folder, "checkpoint"):
            needed |= {_real(source.folder) for source in folder.sources.values() if source.folder}
    free = [name for name in imports if _real(folders[name].url) not in needed and _has_source(folders[name])]
    return tuple(
        replace(job, release=(*job.release, "checkpoint")) if job.name in free else job for job in jobs
    )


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


def _find_read_by_others(run_url: str) -> set[str]:
    """Return the job folders that the runs beside a run have as inputs."""
    if not storage.is_local(run_url):
        return set()
    parent = glob.escape(os.path.dirname(_real(run_url)))
    found = set()
    for path in glob.glob(os.path.join(parent, "*", RUN_JSON)):
        with contextlib.suppress(TokenmillError, OSError, KeyError):  # another program's, or another user's
            recipe = read_run(os.path.dirname(path))["recipe"]
            urls = [result["folder"] for result in recipe.get("results", {}).values()]
            urls += [url for given in recipe["inputs"].values() for url in given]
            matches = (re.match(r".*/jobs/[^/]+", _real(url)) for url in urls)
            found |= {match[0] for match in matches if match}
    return found


def find_superseded(run_url: str) -> list[JobFolder]:
    """Return the folders of a run's jobs with earlier options or inputs that nothing needs any more.

    There are none while a job is incomplete: it may continue from them, and they may hold the only model.
    """
    current = folders_of(run_url).values()
    jobs_url = storage.join(storage.absolute(run_url), "jobs")
    names = set(storage.list_names(jobs_url)) - {folder.url.rpartition("/")[2] for folder in current}
    if not names or not all(has_manifest(folder.url) for folder in current):
        return []
    folders = [JobFolder(storage.join(jobs_url, name)) for name in sorted(names)]
    needed = _find_read_by_others(run_url)
    for url in [*(folder.url for folder in current), *needed]:
        with skip_if_damaged(url):
            paths = [os.path.normpath(each["path"]).split("/") for each in references_of(url)]
            needed |= {_real(storage.join(url.rpartition("/")[0], path[1])) for path in paths}
    return [folder for folder in folders if is_job(folder.url) and _real(folder.url) not in needed]


def remove_job(folder: JobFolder) -> None:
    """Remove a local job's folder, commits first, so that no interruption leaves it complete but empty."""
    remover = Remover(folder.url, _OWN_FILE)
    if remover.is_inside() and remover.remove(MANIFEST_JSON):
        for name in ("done", "progress", "data"):
            remover.remove_tree(name)
        remover.remove_tree()


def _is_import(job: Job) -> bool:
    """Return whether a job is tokenmill's import of a model; a user's entry is not loaded to find out."""
    if "model" not in job.inputs or not job.entry.startswith("tokenmill."):
        return False
    return role_of_entry(job.entry).name == "import"
