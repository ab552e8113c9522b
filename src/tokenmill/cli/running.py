"""Verbs that make a run go on or stop: run, resume, cancel."""

import contextlib
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from types import FrameType
from typing import Annotated, Any

import typer

from tokenmill import recipes, storage
from tokenmill.cli.changed import changed_jobs
from tokenmill.cli.command import (
    ControllerOption,
    DetachOption,
    Output,
    RecipeArgument,
    RunArgument,
    RunOption,
    SetOption,
    command,
)
from tokenmill.cli.foreseeing import show_plan
from tokenmill.cli.placement import Placement, make_executor, recalled, remember
from tokenmill.cli.telling import Teller, Telling, recalled_telling, remember_telling, warn_if_nobody_stays
from tokenmill.errors import JobError
from tokenmill.executors import secrets, worker
from tokenmill.executors.controller import check_kind, hand_over
from tokenmill.executors.driver import run_recipe
from tokenmill.executors.job import Recipe
from tokenmill.executors.launch import Executor
from tokenmill.executors.run_state import JobStatus, read_run
from tokenmill.executors.site import Site
from tokenmill.executors.slurm import SlurmExecutor
from tokenmill.executors.torchrun import TorchrunExecutor, serve_if_rank
from tokenmill.native.ahead import compile_ahead
from tokenmill.operations import report as reports
from tokenmill.operations.cancel import cancel as cancel_run
from tokenmill.operations.cancel import cancel_shard
from tokenmill.operations.progress import Display, Silence, progress
from tokenmill.operations.results import print_next, print_results, results_of
from tokenmill.operations.tables import print_views
from tokenmill.operations.watch import JobView, Watcher, plain


@dataclass(frozen=True, kw_only=True)
class Manner:
    """How far ``run`` goes."""

    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan and stop.")] = False
    detach: DetachOption = False
    controller: ControllerOption = "process"


@command
def run(
    recipe: RecipeArgument,
    run_dir: RunOption,
    overrides: SetOption = None,
    *,
    manner: Manner,
    placement: Placement,
    telling: Telling,
    output: Output,
) -> None:
    """Run a recipe, or go on with a run; complete jobs are left as they are."""
    if not manner.dry_run:
        _serve(placement, run_dir)
    loaded = recipes.load_recipe(recipe, overrides or ())
    changes = changed_jobs(loaded, run_dir)
    for sentence in changes:
        print(sentence, file=sys.stderr)
    executor = make_executor(placement, run_dir, only_look=manner.dry_run)
    if manner.dry_run:
        show_plan(output, loaded, run_dir, executor)
    else:
        is_here = not isinstance(executor, SlurmExecutor)
        if is_here:
            recipes.check_packages(loaded)
        compile_ahead([(job.entry, job.config) for job in loaded.jobs], is_here=is_here)
        check_kind(manner.controller, executor)
        if manner.detach and manner.controller == "process":
            warn_if_nobody_stays(telling, executor)
        detach = manner.detach or manner.controller != "process"
        work = Work(recipe=with_secrets(loaded, executor), executor=executor, detach=detach)
        try:
            follow(work, run_dir, placement, telling, output)
        except JobError:
            for sentence in changes[-1:]:  # their beginning is far up by now
                print(sentence, file=sys.stderr)
            raise
        if manner.controller != "process":
            hand_over(run_dir, manner.controller, executor)


@command
def resume(
    run_dir: RunArgument,
    detach: DetachOption = False,
    controller: ControllerOption = "process",
    *,
    placement: Placement,
    telling: Telling,
    output: Output,
) -> None:
    """Go on with a run and try failed shards again, with the executor of the last time."""
    placement = recalled(run_dir, placement)
    _serve(placement, run_dir)
    loaded = recipes.recipe_of_run(read_run(run_dir)["recipe"], storage.join(run_dir, "run.json"))
    executor = make_executor(placement, run_dir)
    check_kind(controller, executor)
    loaded = with_secrets(loaded, executor)
    detach = detach or controller != "process"
    work = Work(recipe=loaded, executor=executor, detach=detach, retry_failed=True)
    follow(work, run_dir, placement, recalled_telling(run_dir, telling), output)
    if controller != "process":
        hand_over(run_dir, controller, executor)


@command
def cancel(
    run_dir: RunArgument,
    job: Annotated[
        str, typer.Argument(metavar="[JOB[/SHARD]]", help="Only this job, or one of its shards.")
    ] = "",
    *,
    placement: Placement,
    output: Output,
) -> None:
    """End what runs; ``run`` and ``resume`` go on where it stopped."""
    read_run(run_dir)
    if "/" in job:
        sentence = cancel_shard(run_dir, job)
        output.show(sentence, lambda: print(sentence))
        return
    executor = make_executor(recalled(run_dir, placement))
    ended = cancel_run(run_dir, executor, job or None)
    output.show(ended, lambda: print("cancelled:", ", ".join(ended) or "nothing was left to do"))


def _serve(placement: Placement, run_dir: str) -> None:
    """Be any rank of torchrun's but 0, which drives the run, and exit when the run is over."""
    if placement.executor == "torchrun":
        code = serve_if_rank(storage.absolute(run_dir))
        if code is not None:
            raise typer.Exit(code)


@dataclass(frozen=True, kw_only=True)
class Work:
    """What a driver is to do."""

    recipe: Recipe
    executor: Executor
    detach: bool
    retry_failed: bool = False
    relay: Callable[[], bool] | None = None


class _Follower:
    """Shows a run and tells about it while a driver works on it.

    Args:
        run_dir: folder of the run.
        placement: where tasks run; remembered once the run exists.
        telling: who is told what; remembered as well.
        teller: tells them.
    """

    def __init__(self, run_dir: str, placement: Placement, telling: Telling, teller: Teller) -> None:
        self._run_dir, self._placement, self._telling, self._teller = run_dir, placement, telling, teller
        self.display: Display = Silence()
        self._watcher: Watcher | None = None
        self._last: list[JobStatus] = []

    def on_change(self, statuses: Sequence[JobStatus]) -> None:
        """Show and tell how far the run is."""
        if self._watcher is None:
            remember(self._run_dir, self._placement)
            remember_telling(self._run_dir, self._telling)
            self._watcher = Watcher(self._run_dir)
        self._last[:] = statuses
        views = None
        if (self.display.wants_views or self._teller.wants_views) and self._watcher.is_due():
            views = self._watcher.look(statuses)
            self._teller.tick(views)
        self.display.tick(statuses, views)

    def views(self) -> list[JobView]:
        """What is to be seen now; empty if the run has not begun."""
        return self._watcher.look(self._last) if self._watcher is not None else []


def _interrupted(number: int, frame: FrameType | None) -> None:
    """Say that a signal was heard, of Ctrl-C or of ``cancel``: tasks take some seconds to end."""
    os.write(2, b"stopping: tasks end, and what they have done stays\n")  # print may be at work
    signal.default_int_handler(number, frame)


def follow(work: Work, run_dir: str, placement: Placement, telling: Telling, output: Output) -> None:
    """Run to the end with progress on stderr; the report is written even if a job failed."""
    redactor = worker.redactor(secrets.known_values(work.recipe.secrets))
    teller = Teller(run_dir, telling, work.executor, redactor)
    follower = _Follower(run_dir, placement, telling, teller)
    error: BaseException | None = None
    heard = [signal.SIGTERM, *([signal.SIGINT] if signal.getsignal(signal.SIGINT) != signal.SIG_IGN else [])]
    old = {each: signal.signal(each, _interrupted) for each in heard}
    ranks = work.executor if isinstance(work.executor, TorchrunExecutor) else contextlib.nullcontext()
    silent = output.quiet or output.json
    try:
        with ranks, contextlib.redirect_stdout(sys.stderr), progress(silent=silent) as display:
            follower.display = display
            run_recipe(
                work.recipe,
                run_dir,
                work.executor,
                retry_failed=work.retry_failed,
                detach=work.detach,
                relay=work.relay,
                on_change=follower.on_change,
            )
    except BaseException as raised:
        error = raised
        raise
    finally:
        for each, handler in old.items():
            signal.signal(each, handler)
        if views := follower.views():
            page = reports.write_report(run_dir, redactor)
            report = storage.read_json(storage.join(run_dir, "report.json"))
            value = {"run": run_dir, "report": page, "jobs": [plain(view) for view in views]}
            value |= {"funnel": report["funnel"], "results": results_of(report)}
            is_told = isinstance(error, JobError)  # by the error, at the very end
            output.show(value, lambda: _print_end(views, value, report, has_reasons=not is_told), quiet=page)
            is_over = error is not None or all(view.status.state == "complete" for view in views)
            if is_over and not isinstance(error, KeyboardInterrupt):
                teller.end(views, error)


def _print_end(
    views: Sequence[JobView], value: Mapping[str, Any], report: Mapping[str, Any], *, has_reasons: bool
) -> None:
    """Print jobs, what they were run for, and where the report lies."""
    print_views(views, has_reasons=has_reasons)
    print_results(report)
    print(f"\nreport: {value['report']}")
    print_next(report, value["run"])


def with_secrets(recipe: Recipe, executor: Executor) -> Recipe:
    """The recipe with the files of its secrets and the site's, checked as far as this machine has them.

    Raises:
        ConfigError: a file is missing, empty, or readable by others, or a variable of the site is a secret.
    """
    site = executor.site if isinstance(executor, SlurmExecutor) else Site(name="")
    secrets.check_variables(site.variables, f"site {site.name}")
    found = secrets.merged(recipe.secrets, site.secrets)
    secrets.check(found, must_exist=not isinstance(executor, SlurmExecutor))
    return replace(recipe, secrets=found)
