"""Make datatrove's two executors run their pipelines on tokenmill.

There are two ways to use them. ``tokenmill datatrove`` runs an unchanged script, and temporarily replaces the
``run`` methods of datatrove's classes (``exchange_executors``). Or a script imports the subclasses from
``tokenmill.datatrove`` (``derive_class``). Either way, each call of ``run`` goes to a ``DatatroveScript``,
which adds the executor to a ``ScriptRun`` as a *stage*: a job for the executor's ranks, and a job that merges
their statistics. In this module, *executor* always means a datatrove executor.
"""

import atexit
import contextlib
import functools
import os
import shlex
import sys
import threading
import weakref
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.api.arguments import (
    DRY_RUN,
    PathLike,
    PlacementKeywords,
    build_options,
    called_from_python,
    check_keywords,
    path_text,
)
from tokenmill.api.driving import RunMode
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import output_of_function, print_warning
from tokenmill.api.running import build_placement
from tokenmill.base.internals import read_internal
from tokenmill.config.values import missing_package
from tokenmill.datatrove.arguments import find_stock_class, is_for_slurm
from tokenmill.datatrove.ranks import list_ranks, speed_up_package_checks
from tokenmill.datatrove.script_run import ScriptOptions, ScriptRun, ScriptStage
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.frozen.pickles import Digester
from tokenmill.run_folder.files.events import warn_once

_POLL_SECONDS = 10
_ALL_COMPLETE = -1
"""The ``job_id`` that datatrove gives an executor that had nothing to submit."""


def name_run_dir(words: Sequence[str]) -> str:
    """Return the default run folder for a script's command line.

    The name includes a hash of the arguments, so that the script can run several times at once with different
    ones.
    """
    arguments = list(words[1:])
    suffix = f"-{Digester().digest(arguments).hex()[:8]}" if arguments else ""
    script_name = Path(words[0]).stem.strip("-") or "datatrove"
    return f"runs/{script_name}{suffix}"


class DatatroveScript:
    """Assigns the executors of one script to runs, and starts them.

    A script has more than one run if, for example, it has both local and SLURM executors.
    """

    def __init__(self, options: ScriptOptions) -> None:
        self.options = replace(options, run_dir=storage.absolute(options.run_dir))  # the script may chdir
        self.runs: dict[tuple[str, int], ScriptRun] = {}
        """The script's runs, by the name of tokenmill's executor (such as ``slurm``) and the first rank."""
        # Threads take turns, because the driver of a second thread would take over the run.
        self._turn = threading.Condition()

    def run(self, executor: Any) -> Any:
        """Replace datatrove's ``run``: submit a SLURM executor, or run a local one and return its stats."""
        with self._turn:
            self._await_other_machines(executor)
            return self._add_and_start(executor)

    def _add_and_start(self, executor: Any) -> Any:
        """Add an executor and its missing upstream executors to their run, and start the new stages."""
        run = self._choose_run(executor)
        num_earlier_stages = len(run.stages)
        try:
            self._add(run, executor)
            return self._start(run, run.stages[num_earlier_stages:], is_local=not is_for_slurm(executor))
        except BaseException:
            # The script may catch the error and continue with other executors.
            del run.stages[num_earlier_stages:]
            raise

    def _choose_run(self, executor: Any) -> ScriptRun:
        """Return the run for an executor's placement and first rank, creating it if needed."""
        placement = self.options.placement
        if is_for_slurm(executor) and not (placement.is_given or placement.workers):
            placement = replace(placement, executor="slurm")
        backend = placement.executor_name
        first_rank = list_ranks(executor).start  # each machine drives its own part of the ranks
        key = (backend, first_rank)
        if key in self.runs:
            return self.runs[key]

        # Each run needs a folder of its own, so suffixes distinguish the runs of one script.
        run_dir = self.options.run_dir
        if first_rank:
            run_dir += f"-from-{first_rank}"
        is_folder_taken = any(other_first_rank == first_rank for _, other_first_rank in self.runs)
        if is_folder_taken:
            run_dir += f"-{backend}"
        self.runs[key] = ScriptRun(replace(self.options, run_dir=run_dir, placement=placement))
        if not self.options.output.quiet:
            print_warning(f"run folder: {run_dir}")
        return self.runs[key]

    def _add(self, run: ScriptRun, executor: Any) -> ScriptStage:
        """Add an executor to a run after the executors that it depends on, and mark it as launched."""
        parent = self._add_parent(run, executor)
        outside_job = "" if parent else _find_outside_job(executor)
        stage = run.add(executor, parent, outside_job)
        # Each retry gets a new SLURM id, so the stage's name serves as the job id.
        if is_for_slurm(executor):
            executor.job_id = stage.name if stage.completions.remaining else _ALL_COMPLETE
        else:
            executor._launched = True
        return stage

    def _add_parent(self, run: ScriptRun, executor: Any) -> ScriptStage | None:
        """Return the stage that an executor depends on, adding it to the run if necessary.

        Returns None if there is no dependency, or if it runs outside this run.
        """
        upstream = executor.depends
        if upstream is None:
            # A stage's name serves as its job id (see ``_add``), so ``depends_job_id`` may name a stage.
            job_id = getattr(executor, "depends_job_id", None)
            return next((stage for stage in run.stages if stage.name == job_id), None)
        expected_class = find_stock_class(executor)
        if not isinstance(upstream, expected_class):
            raise ConfigError(
                "an executor's `depends` has the wrong type",
                expected=f"a {expected_class.__name__}",
                got=type(upstream).__name__,
            )
        if self._is_outside(run, upstream):
            return None
        existing_stage = next((stage for stage in reversed(run.stages) if stage.executor is upstream), None)
        if existing_stage:
            return existing_stage
        if is_for_slurm(upstream) and str(upstream.job_id).isdigit():
            return None  # it has a real SLURM job id, so datatrove itself has submitted it
        return self._add(run, upstream)

    def _is_outside(self, run: ScriptRun, executor: Any) -> bool:
        """Return whether some of an executor's ranks run on other machines, or in another run."""
        return len(list_ranks(executor)) < executor.world_size or self._choose_run(executor) is not run

    def _await_other_machines(self, executor: Any) -> None:
        """Wait for an upstream executor whose ranks run outside this run.

        The lock is released while waiting, so other threads may change the run in the meantime.
        """
        run = self._choose_run(executor)
        upstream = executor.depends
        if not isinstance(upstream, find_stock_class(executor)):
            return  # there is no dependency, or a wrong one that ``_add_parent`` will report
        if not self._is_outside(run, upstream):
            # The upstream executor belongs to this run. If it is still to be added, it may have to wait too.
            if not any(stage.executor is upstream for stage in run.stages):
                self._await_other_machines(upstream)
            return

        # Start this machine's ranks of the upstream executor, then wait until all its ranks are complete.
        if not read_internal(upstream, "datatrove.LocalPipelineExecutor._launched", "an executor's depends"):
            self.run(upstream)
        self._await_completions(upstream)

    def _await_completions(self, executor: Any) -> None:
        """Poll until all ranks of an executor are complete. A dry run does not wait."""
        while not self.options.mode.dry_run:
            num_incomplete = len(executor.get_incomplete_ranks(skip_completed=True))
            if not num_incomplete:
                break
            logs = executor.logging_dir.path
            warn_once(f"waiting for {num_incomplete:,} ranks that run elsewhere; see {logs}")
            self._turn.wait(_POLL_SECONDS)  # those machines may be waiting for another thread's ranks

    def _start(self, run: ScriptRun, stages: Sequence[ScriptStage], *, is_local: bool) -> Any:
        """Start the new stages. For local executors, wait and return the last stage's statistics."""
        if self.options.mode.dry_run:
            return None
        # A stage with jobs records its digest when the run stores the stage.
        for stage in stages:
            if not stage.jobs:
                stage.completions.record()
        if any(stage.jobs for stage in stages):
            run.start(detach=not is_local)
        if not is_local:
            return None
        stats = None
        for stage in stages:
            stats = run.collect_stats(stage) if stage.completions.remaining else None
        return stats

    def finish(self) -> None:
        """End the script: wait for the submitted jobs and print the results, or print a dry run's plan."""
        mode = self.options.mode
        has_submitted = any(run.is_on_slurm for run in self.runs.values())
        if (mode.detach or mode.controller != "process") and not has_submitted:
            warn_once("--detach and --controller had no effect, since nothing was submitted to SLURM")
        for run in self.runs.values():
            run.forget_remainder()
        for run in self.runs.values():
            run.start(detach=mode.detach, is_last=True)
        if not (mode.dry_run or self.options.output.quiet):
            print_warning("the outputs are in the script's own folders; the run folder holds only statistics")

    def close(self) -> None:
        """End the helper processes that the runs have kept for later executors."""
        for run in self.runs.values():
            run.close()


def _find_outside_job(executor: Any) -> str:
    """Return the id of the SLURM job that an executor depends on, or "" if there is nothing to wait for."""
    if executor.depends and is_for_slurm(executor):
        job_id = str(executor.depends.job_id)
    else:
        job_id = str(getattr(executor, "depends_job_id", None) or "")
    return "" if job_id == str(_ALL_COMPLETE) else job_id


def _refuse_other_datatrove() -> None:
    """Raise ``ConfigError`` if the script's import path selects a different datatrove than is loaded.

    The command imports datatrove before the script can put its own copy first on the path.
    """
    selected_file = getattr(PathFinder.find_spec("datatrove"), "origin", None)
    loaded_file = str(sys.modules["datatrove"].__file__)
    if selected_file and os.path.realpath(selected_file) != os.path.realpath(loaded_file):
        import_folder = str(Path(selected_file).absolute().parents[1])
        raise ConfigError(
            "the script's import path selects a different datatrove than the one that tokenmill has loaded",
            expected=selected_file,
            got=loaded_file,
            fix=f"put PYTHONPATH={shlex.quote(import_folder)} before the command",
        )


class ExecutorKeywords(PlacementKeywords, total=False):
    """The keys of the dictionary that an executor accepts as its argument ``tokenmill``."""

    run_dir: PathLike
    notify: str | Sequence[str]
    stock: bool
    keep_old_inputs: bool
    dry_run: bool
    quiet: bool
    trust_run: bool


_WHERE = "the executor's argument `tokenmill`"
_keywords_by_executor: weakref.WeakKeyDictionary[Any, Mapping[str, Any]] = weakref.WeakKeyDictionary()
"""The ``tokenmill`` argument of each executor.

It is not an attribute of the executor, because datatrove would write it to ``executor.json``.
"""
_scripts: dict[str, DatatroveScript] = {}
"""The scripts that use the executor classes imported from ``tokenmill.datatrove``, by run folder."""
_command_scripts: list[DatatroveScript] = []
"""The scripts that ``tokenmill datatrove`` is running. The last one is the current one."""


@atexit.register
def _update_reports() -> None:
    """Rewrite the run reports when a script that imported tokenmill's executor classes exits."""
    for script in _scripts.values():
        for run in script.runs.values():
            try:
                run.update_report()
            except (TokenmillError, OSError) as error:
                print_warning(
                    "warning: the report could not be updated, so run "
                    f"`tokenmill report {run.options.run_dir}`: {error}"
                )


def _find_script(keywords: Mapping[str, Any]) -> DatatroveScript:
    """Return the script for an executor's ``tokenmill`` argument, creating the script if needed.

    Executors with the same run folder share a script, except in a dry run.
    """
    options = ScriptOptions(
        run_dir=storage.absolute(path_text(keywords.get("run_dir") or name_run_dir(sys.argv), "run_dir")),
        placement=build_placement(keywords, _WHERE),
        mode=build_options(RunMode, keywords, _WHERE),
        notify_options=build_options(NotifyOptions, keywords, _WHERE),
        output=output_of_function(quiet=bool(keywords.get("quiet"))),
        limits={},
        stock=bool(keywords.get("stock")),
    )
    if options.mode.dry_run:
        return DatatroveScript(options)
    script = _scripts.setdefault(options.run_dir, DatatroveScript(options))
    if script.options != options:
        fix = "give all executors the same options, or give this one another run_dir"
        raise ConfigError("the executors of one run have different options", where=_WHERE, fix=fix)
    return script


def _run(executor: Any) -> Any:
    """Run an executor on tokenmill. This replaces datatrove's methods ``run`` and ``launch_job``."""
    keywords = _keywords_by_executor.get(executor, {})
    if _command_scripts:
        return _run_under_command(_command_scripts[-1], executor, keywords)
    script = _find_script(keywords)
    with called_from_python("run()", trust_run=keywords.get("trust_run", False)):
        stats = script.run(executor)
        if script.options.mode.dry_run:
            script.finish()  # prints the plan
        for run in script.runs.values():  # the end of such a script cannot be observed
            run.forget_remainder()
    return stats


def _run_under_command(script: DatatroveScript, executor: Any, keywords: Mapping[str, Any]) -> Any:
    """Run an executor under ``tokenmill datatrove``, whose options replace the executor's ``keywords``."""
    _refuse_other_datatrove()
    asks_for_dry_run = keywords.get("dry_run") or keywords.get("executor") == DRY_RUN
    if asks_for_dry_run and not script.options.mode.dry_run:
        raise ConfigError(
            "the script asks for a dry run, but the command was not started as one",
            where=_WHERE,
            fix="add --dry-run",
        )
    if keywords:
        warn_once(f"{_WHERE} has no effect, since the command-line options apply instead")
    return script.run(executor)


@contextlib.contextmanager
def exchange_executors(script: DatatroveScript) -> Iterator[None]:
    """Within this context, make datatrove's own executors and their subclasses run through ``script``."""
    from datatrove.executor import LocalPipelineExecutor, SlurmPipelineExecutor

    speed_up_package_checks()
    methods = (
        (LocalPipelineExecutor, "run"),
        (SlurmPipelineExecutor, "run"),
        (SlurmPipelineExecutor, "launch_job"),
    )
    with contextlib.ExitStack() as stack:
        _command_scripts.append(script)
        stack.callback(_command_scripts.pop)
        stack.callback(script.close)
        for cls, name in methods:
            stack.callback(setattr, cls, name, getattr(cls, name))  # restores the original method
            setattr(cls, name, _run)
        yield


@functools.cache
def derive_class(name: str) -> type:
    """Return tokenmill's subclass of a datatrove executor class.

    The class is created on demand, because datatrove is an optional dependency.
    """
    try:
        import datatrove.executor
    except ModuleNotFoundError as error:
        raise missing_package(error.name or "", f"tokenmill.datatrove.{name}") from error
    stock_class = getattr(datatrove.executor, name)

    def initialize(self: Any, *values: Any, tokenmill: Mapping[str, Any] | None = None, **named: Any) -> None:
        check_keywords(tokenmill or {}, ExecutorKeywords, _WHERE)
        stock_class.__init__(self, *values, **named)
        _keywords_by_executor[self] = dict(tokenmill or {})

    members = {"__init__": initialize, "run": _run, "launch_job": _run, "stock_class": stock_class}
    return type(name, (stock_class,), {"__module__": __package__, "__doc__": stock_class.__doc__, **members})
