"""*Release* intermediate results: delete an output port's files while its job stays complete.

A marker file in the job's folder records the release::

    released/documents.json    the port's files may be missing; with ``is_whole``, all were removed

The commit records and the manifest remain as they were. The marker is written before the first file is
removed, and any process can repeat every step. The process that publishes a job's manifest also releases the
ports that are no longer needed, so no driver is required. ``tokenmill gc`` can release ports too.
"""

import contextlib
import logging
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError, StorageError, TokenmillError
from tokenmill.run_folder.evidence.failures import error_class
from tokenmill.run_folder.files.bases import list_job_bases
from tokenmill.run_folder.files.commits import Commits
from tokenmill.run_folder.files.latest import show_latest
from tokenmill.run_folder.files.layout import is_reference, locate_job, resolve
from tokenmill.run_folder.files.marks import FOLDER, mark_url, released_ports
from tokenmill.run_folder.files.paths import has_manifest, is_run, split_job_url
from tokenmill.run_folder.files.removal import RECORDED_OUTPUT, Remover
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.quota.intermediates import releases
from tokenmill.storage.names import JOB_YAML, MANIFEST_JSON

Output = Mapping[str, Any]
_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True, kw_only=True)
class ReleasedPort:
    """An output of a job whose files were deleted to save space, with their number and size."""

    job: str
    port: str
    num_files: int
    num_bytes: int


def release_ready(job_url: str) -> None:
    """Delete the outputs in a job's run that are listed under ``release`` and no longer needed.

    A failure is only logged, and the next call tries again.
    """
    with _logging_errors():
        run_url = split_job_url(job_url).run_url
        jobs, urls = _recorded(run_url)
        for released in _release(jobs, urls, is_early=False, dry_run=False):
            _log.info("released %s.%s: %s bytes", released.job, released.port, f"{released.num_bytes:,}")


def release_ports(run_url: str, jobs: Sequence[Job], *, dry_run: bool = False) -> list[ReleasedPort]:
    """Delete the outputs that ``jobs`` list under ``release`` and that the run no longer needs.

    Outputs that no job reads are deleted even if their job is incomplete.

    Raises:
        StorageError: a record cannot be read or written.
    """
    _, urls = _recorded(storage.absolute(run_url))
    return list(_release(jobs, urls, is_early=True, dry_run=dry_run))


def mark_unread(job_url: str) -> frozenset[str]:
    """Mark as deleted the outputs in a job's option ``release`` that no job reads, and return them.

    No file is removed yet. A failure is only logged.
    """
    marked = set()
    with _logging_errors():
        jobs, urls = _recorded(split_job_url(job_url).run_url)
        for (name, port), readers in releases(jobs).items():
            if urls[name] == job_url and not readers:
                _mark(job_url, port, is_whole=False)
                marked.add(port)
    return frozenset(marked)


def release_unread(job_url: str, ports: Iterable[str], outputs: Sequence[Output]) -> None:
    """Remove a committed shard's output files in ``ports``, which are outputs that no job reads.

    A failure is only logged, since the files are removed again when the job is complete.
    """
    with _logging_errors():
        for port in ports:
            _remove(job_url, port, _own_files(outputs, port))


def references_of(job_url: str) -> list[Output]:
    """Return a complete job's output files that are references to other jobs' files.

    Outputs that were deleted to save space are left out.
    """
    released = released_ports(job_url)
    outputs = _manifest_outputs(job_url) or ()
    return [output for output in outputs if is_reference(output["path"]) and _port_of(output) not in released]


def _recorded(run_url: str) -> tuple[list[Job], dict[str, str]]:
    """Return a run's jobs, with only the fields that ``releases`` needs, and their folders by name.

    Both are empty if there is no run.
    """
    if not run_url or not is_run(run_url):
        return [], {}
    run = read_run_file(run_url)
    keys = ("name", "entry", "inputs", "after", "release", "keep")
    jobs = [Job(**{key: job[key] for key in keys if key in job}) for job in run["recipe"]["jobs"]]
    return jobs, {row["name"]: locate_job(run_url, row["folder"]) for row in run["jobs"]}


def _release(
    jobs: Sequence[Job], urls: Mapping[str, str], *, is_early: bool, dry_run: bool
) -> Iterator[ReleasedPort]:
    """Delete the files of each output under ``release`` whose readers are complete, and yield a summary.

    Args:
        jobs: the jobs, with their ``release`` and ``keep`` options.
        urls: each job's folder by name, in topological order.
        is_early: also delete the outputs of incomplete jobs, if no job reads those outputs.
        dry_run: only report what would be removed.
    """
    job_order = list(urls)
    readers_by_port = releases(jobs)
    released: dict[tuple[str, str], bool] = {}  # (job folder, port) -> whether all its files are removed
    # Children come first. Once a child's references are released, it no longer holds its parent's files.
    for name, port in sorted(readers_by_port, key=lambda job_and_port: -job_order.index(job_and_port[0])):
        url = urls[name]
        readers = readers_by_port[name, port]
        if _is_whole(url, port) or not all(has_manifest(urls[reader]) for reader in readers):
            continue

        # List the job's outputs: from its manifest, or from the commit records of an incomplete job.
        outputs = _manifest_outputs(url)
        is_complete = outputs is not None
        if outputs is None:
            outputs = _committed_outputs(url) if is_early and not readers else []
        has_outputs_in_port = any(_port_of(output) == port for output in outputs)
        if not has_outputs_in_port or _is_held(url, port, released):
            continue

        # Find the files that may be removed.
        files = _own_files(outputs, port)
        if is_early and port in released_ports(url):  # count only the files that still exist
            files = [output for output in files if storage.exists(resolve(url, output["path"]))]
        remover = Remover(url, RECORDED_OUTPUT)
        removable = [output for output in files if remover.remove(output["path"], dry_run=True)]
        if (files and not removable) or not remover.is_inside(FOLDER):
            continue  # nothing can be removed, so leave the port unmarked and readable

        if not dry_run:
            _remove(url, port, removable)
        released[url, port] = is_complete and len(removable) == len(files)
        num_bytes = sum(output["bytes"] for output in removable)
        yield ReleasedPort(job=name, port=port, num_files=len(removable), num_bytes=num_bytes)
    if dry_run:
        return
    for (url, port), is_whole in released.items():
        _mark(url, port, is_whole=is_whole)


def _committed_outputs(job_url: str) -> list[Output]:
    """Return the output files of a job's finished shards."""
    return [output for commit in Commits(storage.join(job_url, "done")) for output in commit["outputs"]]


def _is_held(job_url: str, port: str, released: Container[tuple[str, str]]) -> bool:
    """Return whether a job that reads a port still has outputs that refer to another job's files.

    Such outputs may point into the port, so it must stay. Job folders of earlier options count as readers
    too. References in the (job folder, port) pairs of ``released`` do not count. The base of a LoRA model
    must stay as well.
    """
    jobs_url, _, folder_name = job_url.rpartition("/")
    for other_name in storage.list_names(jobs_url):
        other_url = storage.join(jobs_url, other_name)
        record_url = storage.join(other_url, JOB_YAML)
        sources = storage.read_json(record_url)["sources"].values() if storage.exists(record_url) else ()
        is_reader = any(
            (source["folder"].rpartition("/")[2], source["port"]) == (folder_name, port) for source in sources
        )
        if not is_reader:
            continue
        if any((other_url, _port_of(output)) not in released for output in references_of(other_url)):
            return True
        if port == "checkpoint" and any(url.startswith(f"{job_url}/") for url in list_job_bases(other_url)):
            return True
    return False


def _remove(job_url: str, port: str, outputs: Sequence[Output]) -> None:
    """Mark a job's output as deleted, and remove the given files.

    If the quota is too full for the marker, the files are removed anyway, and the marker is written later.
    """
    try:
        _mark(job_url, port, is_whole=False)
    except StorageError as error:
        if error_class(error) != "disk":
            raise
    Remover(job_url, RECORDED_OUTPUT).remove_all(output["path"] for output in outputs)


def _mark(job_url: str, port: str, *, is_whole: bool) -> None:
    """Write the file that marks a job's output as deleted, and update the links in ``latest``.

    ``is_whole`` says that all files are gone. An existing marker is never changed back to partial.
    """
    url = mark_url(job_url, port)
    data = storage.dump_json({"is_whole": is_whole})
    if storage.publish_once(url, data):
        show_latest(job_url)
    elif is_whole:
        storage.write_atomic(url, data)
        show_latest(job_url)


def _own_files(outputs: Sequence[Output], port: str) -> list[Output]:
    """Return a port's outputs, except references to other jobs' files and files shared with other ports."""
    shared = {output["path"] for output in outputs if _port_of(output) != port}
    return [output for output in outputs if output["path"] not in shared and not is_reference(output["path"])]


def _port_of(output: Output) -> str:
    return str(output["name"].partition("/")[0])


def _is_whole(job_url: str, port: str) -> bool:
    """Return whether a job's output is marked as completely deleted."""
    try:
        return bool(storage.read_json(mark_url(job_url, port))["is_whole"])
    except InputError:
        return False


def _manifest_outputs(job_url: str) -> list[Output] | None:
    """Return the output files in a job's manifest, or None if the job is not complete."""
    url = storage.join(job_url, MANIFEST_JSON)
    return list(storage.read_json(url)["outputs"]) if storage.exists(url) else None


@contextlib.contextmanager
def _logging_errors() -> Iterator[None]:
    """Log and suppress errors, since committed work must not fail because space cannot be freed."""
    try:
        yield
    except (TokenmillError, OSError) as error:
        _log.warning("cannot release intermediate results yet: %s", error)
