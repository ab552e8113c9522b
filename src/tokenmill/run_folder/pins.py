"""Pin the files of a run's inputs, so that all its jobs read the same ones.

A *pin* is the stored listing of an input, local or remote. The driver calls ``pin_inputs`` before it starts
any task. Versions are stored in two places::

    RUN/inputs/DIGEST.json   the pin: the URLs (with the commit, for the Hub), sizes and versions
    JOB/plan.jsonl           the version of every file, which readers check

A command has chosen the listings before the driver starts (see ``references.edits``). For a recipe that comes
without this choice, the run keeps the files on which its work is based, and refuses other changes.
"""

import json
import logging
import shlex
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.errors import InputChangedError, StorageError
from tokenmill.run_folder.changes import KEPT_WORK, describe_changes, is_fresh, list_paths
from tokenmill.run_folder.jobs.job import InputContents
from tokenmill.run_folder.jobs.plan import load_header
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing import crawl
from tokenmill.run_folder.listing.cache import forget_listings
from tokenmill.run_folder.listing.locations import Listing, read_pin, write_pins
from tokenmill.run_folder.listings import InputListing, select_repaired
from tokenmill.storage import FileInfo
from tokenmill.storage.versions import has_tag, size_of, version_until

_PLAN = "plan.jsonl"
_log = logging.getLogger("tokenmill.driver")


def pin_inputs(
    run_url: str,
    folders: Sequence[JobFolder],
    contents: InputContents | None = None,
    *,
    retry_failed: bool,
    is_successor: bool,
) -> None:
    """Record the listings of a run's inputs, before any task starts.

    Args:
        run_url: the run's folder.
        folders: the folders of the run's jobs in topological order, with their definitions already written.
        contents: the listings that the command has chosen, if it has compared the inputs.
        retry_failed: whether the run is resumed, so that it keeps to its files although there are new ones.
        is_successor: whether this driver took over from another driver. It then keeps the pins.

    Raises:
        InputChangedError: finished work is based on files that have changed, and ``contents`` is None.
    """
    readers_by_input: dict[tuple[str, ...], list[JobFolder]] = {}
    for folder in folders:
        for paths in dict.fromkeys(
            paths for source in folder.sources.values() for paths in list_paths(source)
        ):
            readers_by_input.setdefault(paths, []).append(folder)
    waiting_jobs = _find_waiting_jobs(folders)
    chosen = dict(contents.listings) if contents else {}
    repaired = set(contents.repaired) if contents else set()
    for paths, readers in readers_by_input.items():
        if paths not in chosen and not is_successor:
            chosen[paths], repaired_urls = _choose_listing(run_url, paths, readers, is_resume=retry_failed)
            repaired |= repaired_urls
    forget_listings()

    for paths, readers in readers_by_input.items():
        if paths not in chosen:
            continue
        listing = chosen[paths]
        if all(reader.job.name in waiting_jobs and is_fresh(reader) for reader in readers):
            # The awaited job may write these files, so the first reader lists them when it is planned.
            listing = {path: files for path, files in listing.items() if not storage.is_local(path)}
        write_pins(run_url, paths, listing)
        files = {file.url: file for listed in listing.values() for file in listed}
        for reader in readers:
            if not is_fresh(reader):  # a job without work is planned again
                _renew_files(reader, files, repaired)
        for path in paths:
            if path.startswith(crawl.SCHEME):
                _move_to_mirror(run_url, path, readers)


def _find_waiting_jobs(folders: Sequence[JobFolder]) -> set[str]:
    """Return the names of the jobs that wait for a job in their ``after``, or depend on a job that does."""
    waiting: set[str] = set()
    for job in (folder.job for folder in folders):
        if job.after or any(source.partition(".")[0] in waiting for source in job.inputs.values()):
            waiting.add(job.name)
    return waiting


def _choose_listing(
    run_url: str, paths: Sequence[str], readers: Sequence[JobFolder], *, is_resume: bool
) -> tuple[Listing, set[str]]:
    """Return the listing to pin for an input that no command has compared, and the URLs of repaired files."""
    listing = InputListing(run_url, paths)
    if listing.is_small:
        listing.hash_files()
    begun = [reader for reader in readers if not is_fresh(reader)]
    if not begun:
        return listing.current, set()
    changes = listing.find_changes(begun)
    repaired = select_repaired(changes, begun) if is_resume else []
    kept = [change for change in changes if change not in repaired]
    harmless_kinds = ("suspected", "new", "superseded") if is_resume else ("suspected",)
    if any(change.kind not in harmless_kinds for change in kept):
        raise InputChangedError(
            f"an input has changed since the job {begun[0].job.name} read it",
            where=f"{', '.join(paths):.200}",
            got=describe_changes(list(map(str, kept))),
            fix="choose another folder for the current files, or: "
            f"tokenmill resume {shlex.quote(run_url)} --use-new-inputs (or --keep-old-inputs)",
        )
    if kept:
        described = describe_changes(list(map(str, kept)))
        _log.warning("the run keeps to the files that it has listed: %s", described, extra=KEPT_WORK)
    return listing.keep(begun, {change.url for change in kept}), {change.url for change in repaired}


def _move_to_mirror(run_url: str, path: str, readers: Sequence[JobFolder]) -> None:
    """Switch the stored listing of a Common Crawl dump, and its readers' plans, to the current mirror.

    The files on another mirror have the same sizes but different ETags, so the new versions omit the tag.
    """
    pinned = read_pin(run_url, path)
    version_without_size = version_until(time.time())
    moved: dict[str, FileInfo] = {}  # by the old URL
    for file in pinned:
        mirror_url = crawl.on_set_mirror(file.url)
        if mirror_url != file.url:
            version = version_without_size if size_of(file.version) is None else str(file.num_bytes)
            moved[file.url] = replace(file, url=mirror_url, version=version)
    if not moved:
        return
    for folder in readers:
        if folder.num_shards() is not None:  # the job has a plan
            _rewrite_plan(folder, moved)
    write_pins(run_url, [path], {path: [moved.get(file.url, file) for file in pinned]})
    _log.warning("%s: switching to another mirror, for example %s", path, next(iter(moved.values())).url)


def _rewrite_plan(folder: JobFolder, files: Mapping[str, FileInfo]) -> None:
    """Replace the URLs and versions of files in a job's plan. ``files`` is keyed by the old URL.

    The shard boundaries stay the same. Each piece of a file owns the records that start in its byte range,
    whatever the size of the file.
    """
    header_line, _, shard_lines = storage.read_bytes(folder.at(_PLAN)).partition(b"\n")
    header = json.loads(header_line)
    for name, versions in header.get("versions", {}).items():
        # A row is [URL, logical name, size]. The list `versions` has the same order as the rows.
        for index, row in enumerate(header["files"][name]):
            if file := files.get(row[0]):
                row[0] = file.url
                versions[index] = file.version
    storage.write_atomic(folder.at(_PLAN), storage.dump_json(header) + shard_lines)


def _renew_files(folder: JobFolder, files: Mapping[str, FileInfo], repaired: Collection[str]) -> None:
    """Write the pinned versions of touched and repaired files into the plan of a job that has work.

    The shards that have read a repaired file are first marked as not done.
    """
    if not folder.has_plan():
        return
    try:
        header = load_header(folder.at(_PLAN))
    except StorageError:  # `verify` reports it
        return
    renewed = {}
    for name, versions in header.get("versions", {}).items():
        for (url, _, _), version in zip(header["files"][name], versions, strict=True):
            if url not in files or version == files[url].version:
                continue
            is_touched = has_tag(version) and size_of(version) == size_of(files[url].version)
            if is_touched or url in repaired:
                renewed[url] = files[url]
    repaired_urls = renewed.keys() & set(repaired)
    if repaired_urls:
        plan = folder.plan()
        stale_shards = [
            shard
            for shard in sorted(folder.done())
            if any(piece.url in repaired_urls for pieces in plan[shard].inputs.values() for piece in pieces)
        ]
        for shard in stale_shards:
            folder.withdraw_commit(shard)
        _log.warning(
            "job %s: continues with the current version of %s; "
            "finished shards that must be processed again: %d",
            folder.job.name,
            describe_changes(sorted(repaired_urls)),
            len(stale_shards),
        )
    if renewed:
        _rewrite_plan(folder, renewed)
