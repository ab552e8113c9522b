"""The warnings and estimates that a command prints before and after it drives a run.

``api.driving`` calls most of these functions in turn. They print to stderr.
"""

import contextlib
import shlex
import sys
from collections.abc import Mapping
from dataclasses import asdict

from tokenmill.api.options import (
    Output,
    stdout_to_stderr,
)
from tokenmill.api.placement import site_of
from tokenmill.errors import ConfigError, FixScope, TokenmillError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.estimate import JobEstimate
from tokenmill.executors.references.task_limit import describe_task_limits
from tokenmill.executors.sites import fabric_settings
from tokenmill.operations.planning.budget import print_budget
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.subscriptions import describe_paused_evaluations


def announce_dependency(dependency: str | None, executor: Executor, *, detach: bool) -> None:
    """Say that the run waits for ``--dependency``, if it was given.

    Raises ConfigError if the run is detached and the site's nodes cannot submit it later.
    """
    if not dependency:
        return
    if detach and not site_of(executor).nodes_can_submit:
        raise ConfigError(
            "--detach with --dependency needs compute nodes that can submit jobs, "
            "but the site has nodes_can_submit: false",
            where="--dependency, --detach",
            fix="omit --detach, and keep the command running on a login node, for example in tmux",
        )
    print(f"the run's jobs are submitted when this dependency is fulfilled: {dependency}", file=sys.stderr)


def print_outlook(recipe: Recipe, estimates: Mapping[str, JobEstimate], output: Output) -> None:
    """Print the estimate of each job, the limits on tasks, and the budget."""
    for name, estimate in estimates.items():
        if line := estimate.problem or estimate.summary:
            print(f"{name}: {FixScope(job=name).render(line)}", file=sys.stderr)
    sys.stderr.writelines(f"{line}\n" for line in describe_task_limits(recipe))
    if recipe.budget and not (output.quiet or output.json):
        with stdout_to_stderr():
            print_budget(asdict(recipe.budget))


def warn_of_stale_modules(recipe: Recipe) -> None:
    """Warn about the recipe's user modules that were edited after this process imported them."""
    for name in UserModules().find_stale(recipe.jobs):
        print(
            f"warning: the file of the module {name} was edited after this process imported it. Before "
            "you use it in this process, as with load_model, restart the kernel, or use importlib.reload",
            file=sys.stderr,
        )


def warn_of_fabric_settings(recipe: Recipe, run_dir: str, executor: Executor) -> None:
    """Warn about NCCL and libfabric settings that jobs will not get, or that force them onto TCP."""
    adapter = ExecutorAdapter(executor)
    if site := adapter.site:
        fabric_settings.warn_of_left_out(recipe, site, is_queued=executor.queues)
    if counter := adapter.node_counter:
        fabric_settings.warn_of_sockets(
            recipe, site_of(executor), counter.count_nodes, is_queued=executor.queues
        )
    fabric_settings.warn_of_lost(run_dir, site_of(executor))


def warn_of_paused_evaluations(recipe: Recipe, run_dir: str) -> None:
    """Warn about the evaluations that followed a training of this run until it stopped."""
    if not (any(job.kind.is_training for job in recipe.jobs) and is_run(run_dir)):
        return
    with contextlib.suppress(TokenmillError):  # the driver reports a damaged run, or repairs it
        for line in describe_paused_evaluations(folders_of(run_dir).values()):
            print(f"warning: {line}", file=sys.stderr)


def print_stops(recipe: Recipe, run_dir: str) -> None:
    """Print which training jobs ``--stop-at-step`` has stopped, and how to continue them."""
    for job in recipe.jobs:
        step = folders_of(run_dir)[job.name].read_stopped_step() if job.stop_at_step else 0
        if step:
            command = f"tokenmill resume {shlex.quote(run_dir)}"
            message = f"job {job.name} has stopped after step {step:,}; `{command}` continues it"
            print(message, file=sys.stderr)
