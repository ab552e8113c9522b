"""Recompute job outputs that were *released*, that is, deleted to save space.

An output (a *port*) is needed again if a new, changed or repaired job reads it, or if the recipe now lists it
under ``keep``. The driver then calls ``restore_released``, which drops the commit records whose files are
gone, so that those shards count as not done. Downstream jobs that were complete stay complete: jobs are
deterministic, so the new files hold the same bytes that those jobs have read. ``restarts`` has already
dealt with the jobs for which that does not hold.

Until the job is complete again, the dropped commit records are kept in ``withdrawn/restoring/``. If the
output is no longer needed, because the user has undone a change, the records are put back and nothing more is
computed.
"""

import itertools
import json
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from typing import Any

from tokenmill import storage
from tokenmill.run_folder.files.layout import PER_GROUP
from tokenmill.run_folder.files.marks import (
    FOLDER,
    RESTORING,
    end_restoring,
    is_superseded,
    mark_url,
    released_ports,
    was_restored,
)
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.removals import release_stale_tables
from tokenmill.storage.names import MANIFEST_JSON

Commit = Mapping[str, Any]
_PLAN = "plan.jsonl"
# The file extensions in the folder RESTORING: a marker for each port, and the dropped commit records.
_MARK_EXTENSION = ".port"
_COMMITS_EXTENSION = ".jsonl"
_log = logging.getLogger("tokenmill.driver")


def needed_again(nodes: Mapping[str, Node]) -> dict[str, dict[str, str]]:
    """Return the outputs that were deleted to save space and are needed again.

    The result maps job name -> port -> reason. Nothing is written.
    """
    # Read the release marks before the manifests. Between the two reads, a task may complete a job and
    # release that job's input.
    released = {name: released_ports(node.folder.url) for name, node in nodes.items()}
    restoring = {name: _restoring_ports(node.folder) for name, node in nodes.items()}
    missing = {name: released[name] | restoring[name] for name in nodes}
    needed: dict[str, dict[str, str]] = {}
    if not any(missing.values()):
        return needed
    # Go from the last job to the first, since recomputing a job may in turn need its parents' ports.
    for name, node in reversed(list(nodes.items())):
        for port in sorted(missing[name] & set(node.job.keep)):
            needed.setdefault(name, {})[port] = "the recipe now says to keep it"
        for port in sorted(port for port in missing[name] if is_superseded(node.folder.url, port)):
            needed.setdefault(name, {})[port] = "the run has returned to that job's earlier options"
        # A job that was complete once, and is not needed again, does not read its inputs.
        if name not in needed and (restoring[name] or _is_complete(node.folder)):
            continue
        for reference in node.job.inputs.values():
            parent, _, read_port = reference.partition(".")  # without a port, all ports count as read
            for port in sorted(port for port in missing.get(parent, ()) if read_port in ("", port)):
                needed.setdefault(parent, {})[port] = f"job {name} reads it"
    return needed


def jobs_to_do(nodes: Mapping[str, Node]) -> set[str]:
    """Return the jobs that are incomplete, or must recompute an output that was deleted for space."""
    folders = {name: node.folder for name, node in nodes.items()}
    once_complete = {
        name for name, folder in folders.items() if _is_complete(folder) or _restoring_ports(folder)
    }
    return (nodes.keys() - once_complete) | needed_again(nodes).keys()


def restore_released(nodes: Mapping[str, Node]) -> None:
    """Prepare a run's jobs to recompute the outputs that were deleted for space and are needed again.

    It is safe to interrupt this function.
    """
    needed = needed_again(nodes)
    # Deleting stale tables can make more outputs needed, so repeat until there are none.
    while _release_all_stale_tables(nodes[name] for name in needed):
        needed = needed_again(nodes)

    # Cancel the recomputations that are no longer needed, starting with the last job.
    while unneeded := _list_unneeded_recomputations(nodes, needed):
        _cancel_recomputation(unneeded[-1].folder)
        needed = needed_again(nodes)  # the job stays incomplete if ``gc`` has removed files meanwhile

    # Start the needed recomputations, by marking the shards with missing files as not done.
    for name, node in nodes.items():
        if name not in needed:
            continue
        for port, reason in needed[name].items():
            _log.warning(
                "recomputing the output %s.%s: it was deleted to save space, but %s", name, port, reason
            )
        ports = needed[name].keys() & released_ports(node.folder.url)
        if ports:
            _drop_missing(node.folder, ports)
    # Recomputed files get new names, so unfinished jobs that read them must be planned again.
    if any(was_restored(node.folder.url) for node in nodes.values()):
        for node in nodes.values():
            if not _is_complete(node.folder) and _has_stale_plan(node):
                node.folder.withdraw(_PLAN)


def _release_all_stale_tables(nodes: Iterable[Node]) -> bool:
    """Call ``release_stale_tables`` for each job, and return whether any job had stale tables."""
    had_stale_tables = [release_stale_tables(node.folder.url) for node in nodes]
    return any(had_stale_tables)


def _list_unneeded_recomputations(nodes: Mapping[str, Node], needed: Mapping[str, object]) -> list[Node]:
    """Return the jobs that are recomputing a deleted output although they are not in ``needed``."""
    return [node for name, node in nodes.items() if name not in needed and _restoring_ports(node.folder)]


def _restoring_ports(folder: JobFolder) -> set[str]:
    """Return the ports that a previously complete job is computing again."""
    marks = [name for name in storage.list_names(folder.at(RESTORING)) if name.endswith(_MARK_EXTENSION)]
    if not marks or _is_complete(folder):
        return set()
    return {name.removesuffix(_MARK_EXTENSION) for name in marks}


def _drop_missing(folder: JobFolder, ports: Set[str]) -> None:
    """Mark the shards of a job as not done if their files in ``ports`` are missing.

    The manifest is withdrawn first, and the files that mark the ports as deleted last.
    """
    was_complete = _is_complete(folder) or bool(_restoring_ports(folder))
    folder.withdraw(MANIFEST_JSON)
    # Find the shards with missing files, a thousand at a time. If the job was complete, save their commit
    # records, so that the recomputation can be cancelled.
    dropped: set[int] = set()
    for _, group in itertools.groupby(folder.commits(), lambda commit: commit["shard"] // PER_GROUP):
        commits = list(group)
        intact = _select_intact_commits(folder, commits, lambda port: port in ports)
        incomplete = [commit for commit in commits if commit["shard"] not in intact]
        dropped.update(commit["shard"] for commit in incomplete)
        if was_complete and incomplete:
            url = folder.at(RESTORING, os.urandom(4).hex() + _COMMITS_EXTENSION)
            storage.write_atomic(url, b"".join(map(storage.dump_json, incomplete)))
    if was_complete:
        for port in ports:
            storage.write_atomic(folder.at(RESTORING, port + _MARK_EXTENSION), b"")
    folder.drop_commits(dropped)
    # The shards also rewrite the job's other released ports, whose new files are released in turn.
    _mark(folder, released_ports(folder.url) - ports)
    for port in ports:
        folder.withdraw(f"{FOLDER}/{port}.json")


def _cancel_recomputation(folder: JobFolder) -> None:
    """Cancel the recomputation of a job's outputs that were deleted to save space.

    The ports are marked as released again. A dropped commit record is put back if its files in the other
    ports still exist.
    """
    _mark(folder, _restoring_ports(folder))
    # Put back the plan, if it was withdrawn.
    if folder.num_shards() is None and storage.exists(folder.at("withdrawn", _PLAN)):
        storage.publish_once(folder.at(_PLAN), storage.read_bytes(folder.at("withdrawn", _PLAN)))
    released = released_ports(folder.url)
    done = folder.done()
    saved_commits = _saved(folder) if folder.num_shards() else ()
    for commits in saved_commits:
        intact = _select_intact_commits(folder, commits, lambda port: port not in released)
        for shard, commit in intact.items():
            if shard not in done and commit.get("inputs", "") == folder.plan_inputs:
                folder.commit(commit)
    folder.publish_manifest()
    end_restoring(folder.url)


def _saved(folder: JobFolder) -> Iterator[list[Commit]]:
    """Yield the commit records that ``_drop_missing`` has set aside, one list per file."""
    for name in storage.list_names(folder.at(RESTORING)):
        if name.endswith(_COMMITS_EXTENSION):
            yield [json.loads(line) for line in storage.read_bytes(folder.at(RESTORING, name)).splitlines()]


def _select_intact_commits(
    folder: JobFolder, commits: Sequence[Commit], is_checked: Callable[[str], bool]
) -> dict[int, Commit]:
    """Return the commits whose files all exist, by shard.

    Only the files in ports for which ``is_checked`` is true are considered.
    """
    urls_by_commit = [
        [
            folder.at(output["path"])
            for output in commit["outputs"]
            if is_checked(output["name"].partition("/")[0])
        ]
        for commit in commits
    ]
    # List each folder once instead of checking every file.
    parent_folders = {url.rpartition("/")[0] for urls in urls_by_commit for url in urls}
    present = {storage.join(parent, name) for parent in parent_folders for name in storage.list_names(parent)}
    return {
        commit["shard"]: commit
        for commit, urls in zip(commits, urls_by_commit, strict=True)
        if present.issuperset(urls)
    }


def _mark(folder: JobFolder, ports: Iterable[str]) -> None:
    """Mark ports as deleted to save space, in the form that says that some files may remain."""
    for port in ports:
        storage.write_atomic(mark_url(folder.url, port), storage.dump_json({"is_whole": False}))


def _has_stale_plan(node: Node) -> bool:
    """Return whether a job's plan lists input files that get new names because they are recomputed."""
    if node.folder.num_shards() is None:
        return False
    for name, source in node.sources.items():
        if not source.folder or not was_restored(source.folder):
            continue
        if not _is_complete(JobFolder(source.folder)):
            return True
        if {file.url for file in input_files(source, name)} != node.folder.planned_files(name).keys():
            return True
    return False


def _is_complete(folder: JobFolder) -> bool:
    return has_manifest(folder.url)
