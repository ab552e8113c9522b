"""The jobs and the driver of a run, read from its folder.

<run>/
run.json             recipe, version, and the folder of every job
driver.json          the driver that works on it, if one does; drivers/ counts those that did
jobs/<name>-<identity>/   see ``tokenmill.run_folder.ledger``
latest/<name>/<port>/     links to what complete jobs have written, see ``tokenmill.run_folder.files.latest``
report.json, report.html
"""

import contextlib
import shlex
import socket
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import ConfigError, DivergenceError, InputError, TokenmillError
from tokenmill.object_store.names import RUN_JSON
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.files.layout import locate_job
from tokenmill.run_folder.files.paths import has_manifest, is_job, locate_run_file
from tokenmill.run_folder.jobs.sweep import recorded_sweep
from tokenmill.run_folder.leases import is_running, machine_id
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.values import unknown

__all__ = [
    "DRIVER_SILENCE_SECONDS",
    "diverged_jobs",
    "driver_of",
    "excused_jobs",
    "find_shard",
    "folders_of",
    "is_on_this_machine",
    "read_run",
    "refuse_swept",
]

DRIVER_SILENCE_SECONDS = 20.0
"""Time without a heartbeat after which a driver whose process cannot be seen is presumed dead."""
_CHECK_ENTRIES = "tokenmill.doctor."
"""Prefix of the entries that get a new folder at every call, although no option has changed."""


def read_run(run_url: str) -> dict[str, Any]:
    """Content of run.json.

    Raises:
        InputError: the folder is not a run.
    """
    url = locate_run_file(run_url)
    if not storage.exists(url):
        raise InputError(
            "no run in this folder",
            where=run_url,
            expected=RUN_JSON,
            fix="check the path, or start one with tokenmill run RECIPE --run-dir FOLDER; "
            "`tokenmill recipes` lists the recipes",
        )
    return dict(storage.read_json(url))


def folders_of(run_url: str, job: str = "") -> dict[str, JobFolder]:
    """Folders of a run's jobs by name, in order of the graph; of one job if it is named.

    Raises:
        InputError: the folder is not a run.
        ConfigError: no such job.
    """
    rows = {row["name"]: row["folder"] for row in read_run(run_url)["jobs"]}
    if job and job not in rows:
        raise unknown("job", job, rows, run_url)
    base = storage.absolute(run_url)
    return {name: JobFolder(locate_job(base, rows[name])) for name in rows if name == (job or name)}


def find_replaced_folders(run_url: str) -> dict[str, list[JobFolder]]:
    """Return by a job's name the folders in which it was left unfinished when its options were changed.

    A complete folder of other options is a result of its own, and is left out; so is an earlier check of
    ``doctor``. Read the attempts of these folders within ``skip_if_damaged``.
    """
    root = storage.join(storage.absolute(run_url), "jobs")
    current = {row["name"]: row["folder"].rpartition("/")[2] for row in read_run(run_url)["jobs"]}
    found: dict[str, list[JobFolder]] = {}
    for name in storage.list_names(root):
        job = name.rpartition("-")[0]
        url = storage.join(root, name)
        if current.get(job, name) == name:
            continue
        with skip_if_damaged(url):
            folder = JobFolder(url)
            if not is_job(url) or has_manifest(url) or folder.job.entry.startswith(_CHECK_ENTRIES):
                continue
            folder.launch_order()  # raises for a damaged record of a launch, which every caller would meet
            found.setdefault(folder.job.name, []).append(folder)
    return found


@contextlib.contextmanager
def skip_if_damaged(replaced_url: str) -> Iterator[None]:
    """Warn and leave the block if it cannot read a replaced folder, which must not hide the run."""
    try:
        yield
    except (TokenmillError, OSError, KeyError, TypeError, ValueError) as error:
        reason = f"{type(error).__name__}: {error}"
        if isinstance(error, TokenmillError):
            reason = f"{error.what}: {error.where}"
        warn_once(f"the attempts with earlier options in {replaced_url} are left out; {reason}")


def diverged_jobs(run_url: str) -> set[str]:
    """Return the jobs of a sweep whose training has diverged, and all jobs that wait for one of them."""
    run = read_run(run_url)
    found: set[str] = set()
    if (sweep := recorded_sweep(run)) is None:
        return found
    for row in run["jobs"]:
        folder = JobFolder(storage.join(storage.absolute(run_url), row["folder"]))
        failures = folder.final_failures().values() if row["name"] in sweep.jobs else ()
        has_diverged = any(failure.error_type == DivergenceError.__name__ for failure in failures)
        if found & set(row["parents"]) or has_diverged:
            found.add(row["name"])
    return found


def excused_jobs(run_url: str) -> set[str]:
    """Return the jobs without which a run is complete: those of ``diverged_jobs``.

    There are none if all copies of a job have diverged.
    """
    diverged = diverged_jobs(run_url)
    if not diverged or (sweep := recorded_sweep(read_run(run_url))) is None:
        return set()
    origins = {job.origin for job in sweep.jobs.values()}
    remaining = {job.origin for name, job in sweep.jobs.items() if name not in diverged}
    return diverged if remaining == origins else set()


def refuse_swept(run_url: str, job: str, port: str) -> None:
    """Refuse to take a job's output for that of the whole run if the job is one of a sweep's copies.

    Raises:
        InputError: it is.
    """
    sweep = recorded_sweep(read_run(run_url))
    if sweep and job in sweep.jobs:
        option = "--tokenizer " if port == "tokenizer" else ""
        named = option + shlex.quote(f"{run_url}:{job}.{port}")
        raise InputError(
            f"the run is a sweep, and has a {port} for each member",
            where=run_url,
            fix=f"name one, such as {named}; `tokenmill report {shlex.quote(run_url)}` shows the best",
        )


def find_shard(run_url: str, target: str, replaced: Sequence[JobFolder] = ()) -> tuple[str, int | None]:
    """Name of a job, and number of a shard if there is one, from ``JOB`` or ``JOB/SHARD``.

    The shard may also be one of the job's ``replaced`` folders.

    Raises:
        InputError: the folder is not a run.
        ConfigError: no such job or shard.
    """
    job, slash, shard = target.partition("/")
    folders = folders_of(run_url, job)
    if not slash:
        return job, None
    num_shards = folders[job].num_shards() if job else None
    for folder in replaced:
        with skip_if_damaged(folder.url):
            if num_earlier := folder.num_shards():
                num_shards = max(num_shards or 0, num_earlier)
    if not num_shards:
        raise ConfigError(
            "the job has no shards yet" if num_shards is None else "the job has no shards",
            where=f"job {job}",
            got=target,
            fix=f"tokenmill status {shlex.quote(run_url)}",
        )
    if not (shard.isdigit() and int(shard) < num_shards):
        raise ConfigError(
            "no such shard",
            where=f"job {job}",
            expected=f"a number below {num_shards}",
            got=shard or "nothing",
        )
    return job, int(shard)


def driver_of(run_url: str) -> dict[str, Any] | None:
    """The driver that works on a run, from driver.json; None if there is none or it is gone.

    One whose process cannot be seen from here is gone if its host has rebooted or its heartbeat is old.
    """
    url = storage.join(run_url, "driver.json")
    if not storage.exists(url):
        return None
    try:
        driver = dict(storage.read_json(url))
    except InputError:
        if storage.exists(url):  # else the driver has just ended
            raise
        return None
    if is_on_this_machine(driver):
        if (runs := is_running(driver["pid"], driver["started"])) is not None:
            return driver if runs else None
    elif driver["host"] == socket.gethostname() and not machine_id().startswith(_boot_id(driver)):
        return None
    return None if (storage.age_seconds(url, run_url) or 0.0) > DRIVER_SILENCE_SECONDS else driver


def _boot_id(driver: Mapping[str, Any]) -> str:
    return str(driver["machine"]).partition(":")[0]


def is_on_this_machine(driver: Mapping[str, Any]) -> bool:
    """Whether a driver's process id is one of this host, since its last boot."""
    return driver["host"] == socket.gethostname() and driver.get("machine") in (None, machine_id())
