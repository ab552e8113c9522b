"""Controllers are drivers that run as jobs of the cluster, so that the user need not stay logged in.

A *driver* is the process that submits a run's jobs and watches them. ``api.driving`` and the command
``drive`` call this module. ``--controller`` has three kinds:

    process   the driver runs where it was started (default)
    job       the driver is a job; shortly before its time limit it submits its successor and ends
    gate      no driver runs: a short job waits until all queued jobs have ended, reads the records, and
              submits the remaining work and the next gate, unless the run is complete or has failed

The first thing that a controller does is to queue a *standby*, a job that starts only if the controller fails
or is killed.

A controller makes the same decisions from the same records as a driver in a terminal. Such a driver may be
started at any time too, since the driver lock admits only one. An executor supports controllers through the
capability ``RunsControllers``.
"""

import contextlib
import shlex
from collections.abc import Collection
from typing import Protocol, runtime_checkable

from tokenmill.backends.slurm.commands.unattended import report_obstacles
from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import Executor

KINDS = ("process", "job", "gate")


@runtime_checkable
class ReportsOutcome(Protocol):
    """An executor that can queue a job which stands for a whole run in the dependencies of other jobs."""

    def queue_outcome_job(self, run_url: str) -> str:
        """Return the id of a job that succeeds when the run is complete, or "" if none can be queued."""


def check_kind(kind: str, executor: Executor) -> None:
    """Validate ``--controller``.

    Raises:
        ConfigError: the kind is unknown, or the executor does not support it.
    """
    if kind not in KINDS:
        raise unknown("controller", kind, KINDS, "--controller")
    if kind != "process" and ExecutorAdapter(executor).controllers is None:
        raise ConfigError(
            "this executor cannot run a driver as a job",
            where=f"--controller {kind}",
            expected="--executor slurm, or an executor with the methods of RunsControllers",
            got=f"--executor {executor.name}",
        )
    if kind != "process" and not nodes_can_submit(executor):
        raise ConfigError(
            "a controller submits jobs from a compute node, but the site has nodes_can_submit: false",
            where=f"--controller {kind}",
            fix="omit --controller and --detach, and keep the command running on a login node, as in tmux",
        )


def nodes_can_submit(executor: Executor) -> bool:
    """Return False if the executor's site says that its compute nodes cannot submit jobs."""
    site = ExecutorAdapter(executor).site
    return site is None or site.nodes_can_submit


def hand_over(run_url: str, kind: str, executor: Executor) -> str:
    """Submit the next controller of a run, and return its job id.

    Returns an empty string if the run needs no further controller.

    Raises:
        SubmissionError: the scheduler refused, or does not answer.
    """
    controllers = ExecutorAdapter(executor).controllers
    assert controllers, "check_kind has refused others"
    job_id = controllers.hand_over(run_url, kind)
    report_obstacles(run_url, ExecutorAdapter(executor).limit_policy)
    return job_id


def leave_gate(run_url: str, executor: Executor, skipped: Collection[str] = ()) -> str:
    """Queue a gate for a detached run unless it has one, and return a message on what happens next."""
    policy = ExecutorAdapter(executor).limit_policy
    if not nodes_can_submit(executor):
        run = shlex.quote(run_url)
        report_obstacles(run_url, policy, skipped)
        return (
            "warning: the queued jobs run, but this run will NOT continue after a failure or its last time "
            "limit, since the site has nodes_can_submit: false. Only a running gang, such as a training job, "
            f"sends alerts. When the run has stopped, type: tokenmill resume {run} --detach\n"
            f"Or keep a driver on a login node, as in tmux: tokenmill drive {run}"
        )
    if controllers := ExecutorAdapter(executor).controllers:
        outlook = controllers.leave_gate(run_url)
        report_obstacles(run_url, policy, skipped)
        return outlook
    return (
        f"warning: this run will NOT continue after a failure, since the executor {executor.name} cannot "
        f"queue a driver. After a failure, type: tokenmill resume {shlex.quote(run_url)} --detach"
    )


def offer_outcome_job(run_url: str, executor: Executor) -> str:
    """Queue a job that succeeds when a detached run is complete, and return a message with its id, or ""."""
    job_id = executor.queue_outcome_job(run_url) if isinstance(executor, ReportsOutcome) else ""
    if not job_id:
        return ""
    return f"to queue a job of your own behind the whole run: sbatch --dependency=afterok:{job_id} SCRIPT"


def with_standby(
    run_url: str, kind: str, executor: Executor, job_id: str
) -> contextlib.AbstractContextManager[None]:
    """Return a context that keeps a standby queued for the controller with the id ``job_id``."""
    controllers = ExecutorAdapter(executor).controllers
    if kind == "process" or not job_id or controllers is None:
        return contextlib.nullcontext()
    return controllers.standby(run_url, kind, job_id)
