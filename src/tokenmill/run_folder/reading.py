"""Read a run's jobs and its driver from the run folder.

Most commands find a run's job folders through this module. A run folder contains::

    run.json                  the recipe, the tokenmill version, and the folder of every job
    driver.json               the driver that is working on the run, if any; drivers/ counts past drivers
    jobs/<name>-<identity>/   see ``tokenmill.run_folder.ledger``
    latest/<name>/<port>/     links to the outputs of complete jobs; see ``run_folder.files.latest``
    report.json, report.html

A job gets a new folder when its options change, so ``jobs/`` can hold more folders than run.json lists. A
*map* is a run that applies a Python function to many inputs, and may be called several times. A *sweep* is a
run with several copies of a job, each with different options.
"""

import contextlib
import functools
import itertools
import shlex
import socket
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.base.system import machine_id
from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError, DivergenceError, InputError, TokenmillError
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.files.layout import locate_job
from tokenmill.run_folder.files.paths import (
    has_manifest,
    is_job,
    is_run,
    list_folder_names,
    locate_job_folder,
    name_job,
    parse_job_path,
    split_job_url,
)
from tokenmill.run_folder.files.places import Relocator, replace_paths
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.jobs.sweep import recorded_sweep
from tokenmill.run_folder.leases import is_running
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.published import is_published_by
from tokenmill.run_folder.record.stored import read_record

MAP = "map"
"""The name of the recipe that maps a function over inputs, and also of its first job."""
DRIVER_SILENCE_SECONDS = 20.0
"""Time without a heartbeat after which a driver whose process cannot be seen is presumed dead."""


def read_run(run_url: str) -> dict[str, Any]:
    """Return the content of run.json, with input paths updated if the run was moved.

    The key ``first_paths`` has the original path of each moved input. Job identities keep using those paths.

    Raises:
        InputError: the folder is not a run.
    """
    run = read_run_file(run_url)
    return _relocate(run, run_url) if "recipe" in run else run


def _relocate(run: dict[str, Any], run_url: str) -> dict[str, Any]:
    """Update the paths in the content of run.json to their current locations, and return it."""
    relocator = Relocator(run_url, run.get("place"))
    recipe = run["recipe"]
    first_paths = run.get("first_paths", {})
    # Locate the job folders first, since only they can reveal a renamed run that has no recorded id.
    result_folders = [result["folder"] for result in recipe.get("results", {}).values()]
    paths = [*first_paths, *itertools.chain(*recipe.get("inputs", {}).values())]
    locations = {path: relocator.locate(path) for path in dict.fromkeys([*result_folders, *paths])}
    if relocator.has_moved:  # the folders of published data sets may have moved with the run
        for path in _list_destinations(run):
            paths.append(path)
            locations[path] = relocator.locate_destination(path, functools.partial(has_published, run_url))

    # Write the new paths into the recipe, and remember the original path of each.
    moves = {old: new for old, new in locations.items() if new != old}
    if moves:
        # The keys of "edits" are the original paths, so they are not replaced.
        run["recipe"] = recipe | replace_paths({key: recipe[key] for key in recipe.keys() - {"edits"}}, moves)
        originals = {locations[path]: first_paths.get(path, path) for path in paths}
        run["first_paths"] = {path: original for path, original in originals.items() if path != original}
    if "repeats" in run:
        run["repeats"] = relocator.locate_run(run["repeats"])
    return run


def _list_destinations(run: Mapping[str, Any]) -> list[str]:
    """Return the folders to which a run's jobs publish data sets."""
    kinds = read_kinds(run)
    jobs = [job for job in run["recipe"]["jobs"] if kinds[job["name"]].role == "publication"]
    return [job["config"]["folder"] for job in jobs]


def has_published(run_url: str, destination: str) -> bool:
    """Return whether the local folder ``destination`` holds a data set that a run has published."""
    return is_published_by(list_job_folders(run_url), destination)


def read_first_paths(run_url: str) -> dict[str, str]:
    """Map the current path of each input that has moved with a run to its original path.

    Returns an empty dict if the run does not exist yet.
    """
    return dict(read_run(run_url).get("first_paths", {})) if is_run(run_url) else {}


def find_original(run_url: str) -> str:
    """Return the current folder of the run that a run repeats, or an empty string if it repeats none."""
    recorded = read_record(run_url).repeats
    if recorded and is_run(run_url):
        return str(read_run(run_url).get("repeats", recorded))
    return recorded


def list_originals(run_url: str) -> list[str]:
    """Return the chain of runs that a run repeats, nearest first, up to the first one that is missing."""
    runs: list[str] = []
    while run_url and run_url not in runs and is_run(run_url):
        runs.append(run_url)
        run_url = find_original(run_url)
    return runs[1:]


def find_run_start(task: Task) -> float:
    """Return the Unix time at which a task's run started, or 0 if it is unknown.

    For a run that repeats another run, this is the start time of the earliest original that still exists.
    """
    run_url = JobFolder(task.job_url).run_url
    if not run_url or not is_run(run_url):
        return 0.0
    runs = [run_url, *list_originals(run_url)]
    software = read_record(runs[-1]).software
    return software[0].since if software else 0.0


def folders_of(run_url: str, job: str = "") -> dict[str, JobFolder]:
    """Return the current folder of each job of a run by name, in topological order.

    If ``job`` is given, only that job is returned.

    Raises:
        InputError: the folder is not a run.
        ConfigError: the run has no job named ``job``.
    """
    folder_paths = {row["name"]: row["folder"] for row in read_run_file(run_url)["jobs"]}
    if job and job not in folder_paths:
        raise unknown("job", job, folder_paths, run_url)
    absolute_run_url = storage.absolute(run_url)
    names = [job] if job else list(folder_paths)
    return {name: JobFolder(locate_job(absolute_run_url, folder_paths[name])) for name in names}


def select_folders(run_url: str, job: str = "") -> dict[str, JobFolder]:
    """Return a run's job folders by name, selected by a job name or a job folder name.

    This is ``folders_of``, except that ``job`` may also be a folder name such as sft-0123456789. A folder
    name still refers to the same results after the run is started again with other options.
    """
    folder = find_folder_by_name(run_url, job)
    return {folder.job.name: folder} if folder else folders_of(run_url, job)


def find_folder_by_name(run_url: str, folder_name: str) -> JobFolder | None:
    """Return the folder ``jobs/FOLDER_NAME`` of a run; None if the run has no such job folder."""
    url = locate_job_folder(storage.absolute(run_url), folder_name)
    return JobFolder(url) if parse_job_path(url) and is_job(url) else None


def list_job_folders(run_url: str, job: str = "") -> list[JobFolder]:
    """Return all job folders of a run, including those left from earlier options.

    If ``job`` is given, only the folders of that job are returned.
    """
    names = [name for name in list_folder_names(run_url) if job in ("", name_job(name))]
    urls = [locate_job_folder(run_url, name) for name in names]
    return [JobFolder(url) for url in urls if is_job(url)]


def list_sibling_folders(job_url: str) -> list[JobFolder]:
    """Return the other folders of a job in its run, which have other options or inputs."""
    path = split_job_url(job_url)
    folders = list_job_folders(path.run_url, path.job) if path.run_url else []
    return [folder for folder in folders if folder.url != path.job_url]


def find_replaced_folders(run_url: str) -> dict[str, list[JobFolder]]:
    """Return the folders that were left unfinished when a job's options changed, by job name.

    A complete folder with other options is a separate result and is left out. So is an earlier check by
    ``doctor``. Read the attempts in the returned folders inside ``skip_if_damaged``.
    """
    current_urls = {name: folder.url for name, folder in folders_of(run_url).items()}
    replaced: dict[str, list[JobFolder]] = {}
    for folder_name in list_folder_names(storage.absolute(run_url)):
        url = locate_job_folder(storage.absolute(run_url), folder_name)
        job_name = name_job(folder_name)
        is_replaced = job_name in current_urls and current_urls[job_name] != url
        if not is_replaced:
            continue
        with skip_if_damaged(url):
            folder = JobFolder(url)
            if not is_job(url) or has_manifest(url) or folder.job.kind.role == "check":
                continue
            folder.launch_order()  # raises here for a damaged launch record, rather than in the caller
            replaced.setdefault(folder.job.name, []).append(folder)
    return replaced


def find_earlier_calls(run_url: str) -> dict[str, JobFolder]:
    """Return the job folders in which a run has earlier mapped the same function, by folder name.

    These jobs are no longer in the run's recipe, but later calls read their results in place. The result is
    empty if the run does not map a function over inputs.
    """
    digest = _read_mapped_function(run_url)
    if not digest:
        return {}
    current = {folder.url for folder in folders_of(run_url).values()}
    found = {}
    for folder in list_job_folders(storage.absolute(run_url)):
        with skip_if_damaged(folder.url):
            if folder.url not in current and folder.job.config.get("function_digest") == digest:
                found[folder.folder_name] = folder
    return found


def is_whole_map(run_url: str, job: str) -> bool:
    """Return whether the job name ``job`` refers to all jobs of a run that maps a function."""
    return job == MAP and bool(_read_mapped_function(run_url))


def _read_mapped_function(run_url: str) -> str:
    """Return the digest of the function that a run maps, or an empty string if the run is not a map."""
    run = read_run_file(run_url)
    if run.get("name") != MAP:
        return ""
    return str(run["recipe"]["jobs"][0]["config"].get("function_digest", ""))


@contextlib.contextmanager
def skip_if_damaged(replaced_url: str) -> Iterator[None]:
    """Skip the rest of the block, with a warning, if it cannot read a job folder of earlier options.

    Damage in such a folder must not prevent showing the rest of the run.
    """
    try:
        yield
    except (TokenmillError, OSError, KeyError, TypeError, ValueError) as error:
        reason = f"{type(error).__name__}: {error}"
        if isinstance(error, TokenmillError):
            reason = f"{error.what}: {error.where}"
        warn_once(f"cannot read the older job folder {replaced_url}, so its attempts are omitted; {reason}")


def diverged_jobs(run_url: str) -> set[str]:
    """Return the jobs of a sweep whose training has diverged, and all jobs that wait for one of them."""
    run = read_run_file(run_url)
    diverged: set[str] = set()
    if (sweep := recorded_sweep(run)) is None:
        return diverged
    for row in run["jobs"]:  # in topological order, so parents come first
        folder = JobFolder(storage.join(storage.absolute(run_url), row["folder"]))
        failures = folder.final_failures().values() if row["name"] in sweep.jobs else ()
        has_diverged = any(failure.error_type == DivergenceError.__name__ for failure in failures)
        has_diverged_parent = not diverged.isdisjoint(row["parents"])
        if has_diverged_parent or has_diverged:
            diverged.add(row["name"])
    return diverged


def excused_jobs(run_url: str) -> set[str]:
    """Return the diverged jobs of a sweep that a run does not need in order to count as complete.

    These are the jobs of ``diverged_jobs``. If all copies of some job have diverged, the result is empty.
    """
    diverged = diverged_jobs(run_url)
    if not diverged:
        return set()
    sweep = recorded_sweep(read_run(run_url))
    if sweep is None:
        return set()
    # A copy's origin is the job that the sweep has copied.
    origins = {job.origin for job in sweep.jobs.values()}
    surviving_origins = {job.origin for name, job in sweep.jobs.items() if name not in diverged}
    return diverged if surviving_origins == origins else set()


def refuse_swept(run_url: str, job: str, port: str) -> None:
    """Raise an error if a job is one of a sweep's copies, since its output is not the run's only result.

    Raises:
        InputError: the job is part of a sweep, so the user must name one member.
    """
    sweep = recorded_sweep(read_run(run_url))
    if sweep and job in sweep.jobs:
        option = "--tokenizer " if port == "tokenizer" else ""
        example = option + shlex.quote(f"{run_url}:{job}.{port}")
        raise InputError(
            f"the run is a sweep, so it has one {port} for each combination of the swept values",
            where=run_url,
            fix=f"name one, such as {example}; `tokenmill report {shlex.quote(run_url)}` shows the best",
        )


def find_shard(run_url: str, target: str, replaced: Sequence[JobFolder] = ()) -> tuple[str, int | None]:
    """Parse ``JOB`` or ``JOB/SHARD`` into a job name and a shard index, which is None if not given.

    The shard may also exist only in one of the job's ``replaced`` folders, which have earlier options.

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
    """Return the content of driver.json, or None if no live driver is working on the run.

    A driver whose process is not visible from here counts as dead if its host has rebooted or its heartbeat
    is old.
    """
    url = storage.join(run_url, "driver.json")
    if not storage.exists(url):
        return None
    try:
        driver = dict(storage.read_json(url))
    except InputError:
        if storage.exists(url):  # otherwise the driver has just exited and removed the file
            raise
        return None
    if is_on_this_machine(driver):
        is_alive = is_running(driver["pid"], driver["started"])
        if is_alive is not None:
            return driver if is_alive else None
    elif driver["host"] == socket.gethostname() and not machine_id().startswith(_boot_id(driver)):
        return None  # the same host, but it has rebooted since
    # The process cannot be checked from here, so go by the age of the heartbeat.
    silence_seconds = storage.age_seconds(url, run_url) or 0.0
    return None if silence_seconds > DRIVER_SILENCE_SECONDS else driver


def _boot_id(driver: Mapping[str, Any]) -> str:
    """Return the id of the boot of the host during which a driver was started."""
    return str(driver["machine"]).partition(":")[0]


def is_on_this_machine(driver: Mapping[str, Any]) -> bool:
    """Return whether a driver was started on this host since the host's last boot."""
    return driver["host"] == socket.gethostname() and driver.get("machine") in (None, machine_id())
