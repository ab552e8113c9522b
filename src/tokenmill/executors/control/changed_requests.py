"""Resubmit queued tasks when a command changes the resources that their job requests.

The driver calls ``withdraw_changed_requests`` before it records the new recipe. SLURM does not let an
ordinary user raise the time limit of a submitted job, so tasks that have not started are cancelled, and the
driver submits them again. Running tasks are left alone, with a warning.
"""

import logging
import os
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.executors.launch import START_NOTE, Executor, Launch, launches_of
from tokenmill.executors.waiting.submissions import submission_of
from tokenmill.run_folder.files.paths import is_job, is_run
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.jobs.job import Job, Resources
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.storage.sharing import user_name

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
    "max_nodes",
    "section",
    "signal",
)
"""The fields of a job's resources that cannot change without a new submission."""


def refuse_replaced_scripts(run_url: str, nodes: Mapping[str, Node], executor: Executor) -> None:
    """Raise ``ConfigError`` if a user's script is still queued or running with its earlier configuration.

    Both versions of the job would write the same checkpoints.
    """
    if not executor.queues or not is_run(run_url):
        return
    for name, folder in folders_of(run_url).items():
        is_replaced = name in nodes and folder.url != nodes[name].folder.url and is_job(folder.url)
        if is_replaced and folder.job.kind.role == "script" and _find_live(folder, executor):
            raise ConfigError(
                f"job {name} is still queued or running with a different command, number of tasks or "
                "--on-restart",
                where=run_url,
                fix=f"tokenmill cancel {shlex.quote(run_url)}, and repeat this command once the job has "
                "ended; to run both, choose another --run-dir",
            )


def withdraw_changed_requests(
    run_url: str, nodes: Mapping[str, Node], executor: Executor, *, is_resume: bool
) -> None:
    """Cancel the queued launches of jobs whose resource request differs from the recorded request.

    Launches that are queued behind a cancelled launch are cancelled too. Without ``is_resume``, as in
    ``tokenmill run``, this only warns, since the difference may come from a new default.
    """
    if not executor.queues or not is_run(run_url):
        return
    refuse_replaced_scripts(run_url, nodes, executor)
    recorded_resources = {job["name"]: job["resources"] for job in read_run(run_url)["recipe"]["jobs"]}
    recorded_folders = folders_of(run_url)
    withdrawn: dict[str, Launch] = {}  # by token
    for name, node in nodes.items():
        recorded_folder = recorded_folders.get(name)
        if recorded_folder is None or not is_job(recorded_folder.url):  # the job is new
            continue
        if recorded_folder.url != node.folder.url:  # a changed config or input gives a job a new folder
            _warn_of_replaced(name, _find_live(recorded_folder, executor), run_url)
            continue
        launches = _find_dependent(node.folder, set(withdrawn), executor)
        if not launches:
            launches = _find_outdated(node, recorded_resources[name], executor, is_resume)
        withdrawn |= {launch.token: launch for launch in launches}
    if withdrawn:
        executor.cancel(list(withdrawn.values()))


def list_unchanged_jobs(run_url: str, jobs: Sequence[Job]) -> set[str]:
    """Return the names of the jobs that request the resources which the run has recorded for them."""
    recorded = {job["name"]: job["resources"] for job in read_run(run_url)["recipe"]["jobs"]}
    known_jobs = [job for job in jobs if job.name in recorded]
    return {job.name for job in known_jobs if not _list_changed_fields(job.resources, recorded[job.name])}


def _list_changed_fields(requested: Resources, recorded: Mapping[str, Any]) -> list[str]:
    recorded = {"section": "", "signal": "", "max_nodes": 0, **recorded}  # records omit empty ones
    return [key for key in _REQUESTS if key in recorded and getattr(requested, key) != recorded[key]]


def _find_dependent(folder: JobFolder, tokens: set[str], executor: Executor) -> list[Launch]:
    """Return the job's launches that have not started and are queued behind one of ``tokens``.

    Started launches are left out: they may be running after a parent job was repaired.
    """
    launches = _find_live(folder, executor) if tokens else []
    waiting = [launch for launch in launches if not _has_started(launch)]
    return [launch for launch in waiting if tokens.intersection(folder.intent(launch.token).get("after", ()))]


def _find_outdated(
    node: Node, recorded: Mapping[str, Any], executor: Executor, is_resume: bool
) -> list[Launch]:
    """Return a job's launches to resubmit because its resources changed, and log when the change applies."""
    requested = node.job.resources
    changed_fields = _list_changed_fields(requested, recorded)
    if not changed_fields:
        return []
    launches = _find_live(node.folder, executor)
    if not launches:
        return []
    change = ", ".join(f"{key}={getattr(requested, key)}" for key in changed_fields)
    has_started = any(map(_has_started, launches))
    # A memory change of a GPU job may be only a new estimate, which must not cost a training run its place in
    # the queue.
    may_be_estimate = changed_fields == ["memory_bytes"] and requested.mean_gpus
    submissions = (submission_of(node.folder, launch.token) for launch in launches)
    owners = {submission.owner for submission in submissions if submission}
    is_own_submission = owners <= {user_name(os.getuid())}  # SLURM lets only its owner cancel a job
    if has_started or may_be_estimate or not (is_resume and is_own_submission):
        _log.warning(
            "job %s: %s applies from its next submission; to apply it now, `tokenmill cancel %s` and resume",
            node.job.name,
            change,
            shlex.quote(node.folder.run_url),
        )
        return []
    _log.warning("resubmitting job %s with %s, and the jobs that depend on it", node.job.name, change)
    return launches


def _has_started(launch: Launch) -> bool:
    """Return whether a launch has left the queue and started to run."""
    if launch.is_placeholder:  # it has no attempts, and other jobs may be running in its shared allocation
        return storage.exists(storage.join(launch.url, START_NOTE))
    return launch.folder.attempt_files.has_begun(launch.token)


def _warn_of_replaced(name: str, launches: list[Launch], run_url: str) -> None:
    """Warn if tasks of a job's earlier configuration are still queued or running."""
    if launches:
        _log.warning(
            "job %s: tasks with its previous configuration are still in the queue; to end them, "
            "`tokenmill cancel %s` and resume",
            name,
            shlex.quote(run_url),
        )


def _find_live(folder: JobFolder, executor: Executor) -> list[Launch]:
    """Return the launches of an incomplete job that may be in the queue."""
    launches = [] if folder.manifest() else launches_of(folder)
    live = executor.live(launches) if launches else None
    return [launch for launch in launches if live is None or launch.token in live]
