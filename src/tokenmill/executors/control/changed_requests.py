"""Tasks that are in a scheduler's queue when a command changes their job.

SLURM lets no ordinary user raise the time limit of a submitted job, so tasks that have not begun are
submitted again. Those that work are left alone, with a warning.
"""

import logging
import shlex
from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.executors.graph import Node
from tokenmill.executors.launch import Executor, Launch, launches_of
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.run_state import folders_of, read_run

__all__ = ["withdraw_changed_requests"]

_log = logging.getLogger("tokenmill.driver")
_REQUESTS = ("time_seconds", "memory_bytes", "cpus", "gpus", "tasks")


def withdraw_changed_requests(run_url: str, nodes: Mapping[str, Node], executor: Executor) -> None:
    """Cancel the waiting launches of jobs that ask for other resources than the run has recorded."""
    if not executor.queues or not storage.exists(storage.join(run_url, "run.json")):
        return
    recorded = {job["name"]: job["resources"] for job in read_run(run_url)["recipe"]["jobs"]}
    folders = folders_of(run_url)
    withdrawn: dict[str, list[Launch]] = {}
    for name, node in nodes.items():
        if name not in folders:
            continue
        if folders[name].record["identity"] != node.identity:
            _warn_of_replaced(name, _find_live(folders[name], executor), run_url)
        elif any(withdrawn.get(parent) for parent in node.parents):
            withdrawn[name] = _find_live(node.folder, executor)  # they wait for tasks that will never run
        else:
            withdrawn[name] = _find_outdated(node, recorded[name], executor)
    if launches := [launch for some in withdrawn.values() for launch in some]:
        executor.cancel(launches)


def _find_outdated(node: Node, recorded: Mapping[str, Any], executor: Executor) -> list[Launch]:
    """Return the launches of a job that should be submitted again, and say what becomes of a change."""
    asked = node.job.resources
    keys = [key for key in _REQUESTS if getattr(asked, key) != recorded[key]]
    if not keys or not (launches := _find_live(node.folder, executor)):
        return []
    change = ", ".join(f"{key}={getattr(asked, key)}" for key in keys)
    has_begun = any(node.folder.attempt_files.has_begun(launch.token) for launch in launches)
    # This may be only a new estimate, which must not cost a training its place in the queue.
    may_be_estimate = keys == ["memory_bytes"] and asked.mean_gpus
    if has_begun or may_be_estimate:
        _log.warning(
            "job %s: %s applies from its next submission; to apply it now, `tokenmill cancel %s` and resume",
            node.job.name,
            change,
            shlex.quote(node.folder.run_url),
        )
        return []
    _log.warning("job %s is submitted again with %s, and so are the jobs behind it", node.job.name, change)
    return launches


def _warn_of_replaced(name: str, launches: list[Launch], run_url: str) -> None:
    if launches:
        _log.warning(
            "job %s: tasks with its earlier values are still in the queue; to end them, "
            "`tokenmill cancel %s` and resume",
            name,
            shlex.quote(run_url),
        )


def _find_live(folder: JobFolder, executor: Executor) -> list[Launch]:
    """Return the launches of an incomplete job that may be in the queue."""
    launches = [] if folder.manifest() else launches_of(folder)
    live = executor.live(launches) if launches else None
    return [launch for launch in launches if live is None or launch.token in live]
