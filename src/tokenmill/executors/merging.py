"""Merge an evaluation's shards in the task that finishes them, so that the merge waits in no queue.

    evaluate (8 shards) ─▶ results ─▶ leaderboard      one SLURM job, whose last task also runs the two others

A *merge* is a built-in job that only combines scores, which takes seconds. The task that completes an
evaluation job runs each merge whose parents are complete. The driver submits no merge that only other merges
wait for, unless that task has failed to run it. Any other merge is queued as usual, since the jobs behind it
need something to wait for, and is cancelled when the task has done its work.
"""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.jobs.kinds import JobKind, read_kinds
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, read_run

if TYPE_CHECKING:  # a worker starts faster without it
    from tokenmill.run_folder.graph import Node

_MERGE_ROLES = ("score_merge", "leaderboard")


def is_merge(kind: JobKind) -> bool:
    """Return whether a job only combines the scores of other jobs."""
    return kind.is_built_in and kind.role in _MERGE_ROLES


def runs_merges(kind: JobKind) -> bool:
    """Return whether the last task of such a job runs the merges that follow it."""
    return kind.is_built_in and kind.stage == "evaluation"


def find_unqueued_merges(nodes: Mapping[str, "Node"]) -> dict[str, set[str]]:
    """Return the merges that need no place in the queue, each with the jobs whose tasks may run it."""
    names: set[str] = set()
    has_queued_child: set[str] = set()
    for name, node in reversed(list(nodes.items())):  # children come first
        parents = [nodes[parent].job for parent in node.parents]
        is_run_by_parent = all(runs_merges(job.kind) and job.layout == "array" for job in parents)
        if is_merge(node.job.kind) and is_run_by_parent and name not in has_queued_child:
            names.add(name)
        else:
            has_queued_child.update(node.parents)
    hosts: dict[str, set[str]] = {}
    for name, node in nodes.items():
        if name in names:
            hosts[name] = set(node.parents).union(*(hosts.get(parent, ()) for parent in node.parents))
    return hosts


def list_due_merges(folder: JobFolder) -> Iterator[JobFolder]:
    """Yield the merges after a complete job that can run, including those that each yielded merge enables."""
    run = read_run(folder.run_url)
    kinds = read_kinds(run)
    folders = folders_of(folder.run_url)
    finished = {name for name, current in folders.items() if current.url == folder.url}
    for row in run["jobs"]:  # in topological order
        name = row["name"]
        if name not in folders or not is_merge(kinds[name]) or finished.isdisjoint(row["parents"]):
            continue
        merge = folders[name]
        is_due = all(has_manifest(folders[parent].url) for parent in row["parents"])
        if is_due and not (has_manifest(merge.url) or merge.is_cancelled() or merge.quarantined()):
            yield merge
        finished.add(name)
