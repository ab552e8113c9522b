"""Tasks that are in a scheduler's queue when a command changes their job.

SLURM lets no ordinary user raise the time limit of a submitted job, so tasks that have not begun are
submitted again. Those that work are left alone, with a warning.
"""

import logging
import os
import shlex
from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.executors.launch import START_NOTE, Executor, Launch, launches_of
from tokenmill.executors.waiting.submissions import submission_of
from tokenmill.run_folder.files.paths import is_job, is_run
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.storage.sharing import user_name

__all__ = ["withdraw_changed_requests"]

_log = logging.getLogger("tokenmill.driver")
_REQUESTS = (
    "time_seconds",
    "memory_bytes",
    "cpus",
    "gpus",
    "tasks",
    "segments",
    "tasks_per_node",
    "spare_nodes",
    "section",
    "signal",
)


def withdraw_changed_requests(
    run_url: str, nodes: Mapping[str, Node], executor: Executor, *, is_resume: bool
) -> None:
    """Cancel the waiting launches of jobs that ask for other resources than the run has recorded.

    ``resume``, ``evaluate`` and ``fetch`` do so. ``run`` warns, since its change may be just a new default.
    """
    if not executor.queues or not is_run(run_url):
        return
    recorded = {job["name"]: job["resources"] for job in read_run(run_url)["recipe"]["jobs"]}
    folders = folders_of(run_url)
    withdrawn: dict[str, Launch] = {}
    for name, node in nodes.items():
        if name not in folders or not is_job(folders[name].url):
            continue
        if folders[name].url != node.folder.url:
            _warn_of_replaced(name, _find_live(folders[name], executor), run_url)
            continue
        launches = _find_dependent(node.folder, set(withdrawn), executor)
        launches = launches or _find_outdated(node, recorded[name], executor, is_resume)
        withdrawn |= {launch.token: launch for launch in launches}
    if withdrawn:
        executor.cancel(list(withdrawn.values()))


def _find_dependent(folder: JobFolder, tokens: set[str], executor: Executor) -> list[Launch]:
    """Return the launches that wait for one of these. After a parent's repair, others may be at work."""
    launches = _find_live(folder, executor) if tokens else []
    launches = [each for each in launches if not _has_begun(each)]
    return [each for each in launches if tokens.intersection(folder.intent(each.token).get("after", ()))]


def _find_outdated(
    node: Node, recorded: Mapping[str, Any], executor: Executor, is_resume: bool
) -> list[Launch]:
    """Return the launches of a job that should be submitted again, and say what becomes of a change."""
    asked = node.job.resources
    recorded = {"section": "", "signal": "", **recorded}  # records omit empty ones
    keys = [key for key in _REQUESTS if key in recorded and getattr(asked, key) != recorded[key]]
    if not keys or not (launches := _find_live(node.folder, executor)):
        return []
    change = ", ".join(f"{key}={getattr(asked, key)}" for key in keys)
    has_begun = any(map(_has_begun, launches))
    # This may be only a new estimate, which must not cost a training its place in the queue.
    may_be_estimate = keys == ["memory_bytes"] and asked.mean_gpus
    submissions = (submission_of(node.folder, launch.token) for launch in launches)
    owners = {submission.owner for submission in submissions if submission}
    is_own = owners <= {user_name(os.getuid())}  # SLURM lets only its owner cancel a job
    if has_begun or may_be_estimate or not (is_resume and is_own):
        _log.warning(
            "job %s: %s applies from its next submission; to apply it now, `tokenmill cancel %s` and resume",
            node.job.name,
            change,
            shlex.quote(node.folder.run_url),
        )
        return []
    _log.warning("job %s is submitted again with %s, and so are the jobs behind it", node.job.name, change)
    return launches


def _has_begun(launch: Launch) -> bool:
    if launch.is_placeholder:  # it has no attempts, and other jobs may be at work in its allocation
        return storage.exists(storage.join(launch.url, START_NOTE))
    return launch.folder.attempt_files.has_begun(launch.token)


def _warn_of_replaced(name: str, launches: list[Launch], run_url: str) -> None:
    if launches and launches[0].folder.job.kind.role == "script":  # both would write the same checkpoints
        raise ConfigError(
            f"job {name} is still queued or running, with another command, number of tasks or --on-restart",
            where=run_url,
            fix=f"tokenmill cancel {shlex.quote(run_url)}, and repeat this command once the job has ended; "
            "to run both, choose another --run-dir",
        )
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
