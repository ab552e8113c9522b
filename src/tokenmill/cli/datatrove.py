"""``tokenmill datatrove``: run an unchanged datatrove script on tokenmill's executors.

The script runs in this process, with datatrove's executor classes replaced by those in
``tokenmill.datatrove``. Each of the script's executors then becomes a job of one run.
"""

import contextlib
import os
import runpy
import sys
import traceback
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from tokenmill.api.driving import KeepOption, RunMode
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import ControllerOption, DetachOption, DetailsOption, Output, stdout_to_stderr
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.command import TokenmillCommand, command, refuse_usage
from tokenmill.cli.parsing.words import CommandLine
from tokenmill.cli.resources import ResourceOptions
from tokenmill.datatrove.executors import DatatroveScript, exchange_executors, name_run_dir
from tokenmill.datatrove.script_run import ScriptOptions
from tokenmill.errors import ConfigError, InputError, JobError, TokenmillError


@dataclass(frozen=True, kw_only=True)
class DatatroveOptions:
    """The command-line options of ``tokenmill datatrove``."""

    run_dir: Annotated[
        str,
        typer.Option(
            "--run-dir",
            metavar="DIR",
            help="Put the run in this folder. The default is runs/SCRIPT, plus a hash of the script's "
            "arguments if it has any.",
        ),
    ] = ""
    stock: Annotated[
        bool,
        typer.Option("--stock", help="Use datatrove's own blocks, without replacing any by tokenmill's."),
    ] = False
    time: Annotated[
        str,
        typer.Option("--time", metavar="TIME", help="Set the time limit of all executors, such as 2:00:00."),
    ] = ""
    mem: Annotated[
        str, typer.Option("--mem", metavar="SIZE", help="Set the memory of every rank, such as 8G.")
    ] = ""
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Run the script without starting its executors, and show the plan."),
    ] = False
    keep_old_inputs: KeepOption = False
    detach: DetachOption = False
    controller: ControllerOption = "process"
    details: DetailsOption = False


class _ScriptCommand(TokenmillCommand):
    """A command that explains how to pass options to the script when it meets an unknown option."""

    def read_line(self, ctx: Any, args: list[str]) -> CommandLine:
        line = super().read_line(ctx, args)
        if line.has_unknown_options() and not line.has("--help", "-h"):
            hint = "The script's own options follow two dashes: `tokenmill datatrove SCRIPT -- OPTIONS`."
            refuse_usage(ctx, f"{line.explain_options()}\n{hint}")
        return line


def datatrove(
    script: Annotated[str, typer.Argument(metavar="FILE", help="A Python script that uses datatrove.")],
    words: Annotated[
        list[str] | None, typer.Argument(metavar="[-- ARGUMENTS]", help="The arguments of the script.")
    ] = None,
    *,
    options: DatatroveOptions,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Run an unchanged datatrove script: each executor becomes a job, and each rank a shard.

    Local executors run on this machine and Slurm executors on SLURM, unless an option such as --executor or
    --site selects one place for all of them.
    """
    if not os.path.isfile(script):
        raise InputError("the script does not exist", where=script, expected="a Python file")
    if placement.executor == "torchrun":
        raise ConfigError(
            "--executor torchrun is not supported here, since every rank would run the script",
            fix="--executor allocation",
        )
    argv = [script, *(words or ())]
    script_state = DatatroveScript(
        ScriptOptions(
            run_dir=options.run_dir or name_run_dir(argv),
            placement=placement,
            mode=RunMode.from_options(options),
            notify_options=notify_options,
            output=output,
            limits=ResourceOptions(time=options.time, mem=options.mem).limits(),
            stock=options.stock,
        )
    )
    with contextlib.ExitStack() as stack:
        stack.enter_context(exchange_executors(script_state))
        # Give the script its own sys.argv and sys.path, as `python SCRIPT` would, and restore ours
        # afterwards.
        stack.callback(setattr, sys, "argv", sys.argv)
        stack.callback(setattr, sys, "path", sys.path)
        sys.argv = argv
        sys.path = [os.path.dirname(os.path.realpath(script)), *sys.path]
        _run_script(script, script_state)
        script_state.finish()


def _run_script(path: str, script_state: DatatroveScript) -> None:
    """Run a script as ``__main__``, and show the script's own traceback if it fails."""
    options = script_state.options
    try:
        with stdout_to_stderr() if options.output.json else contextlib.nullcontext():
            runpy.run_path(os.path.abspath(path), run_name="__main__")
    except SystemExit as end:
        if end.code not in (None, 0) or not script_state.runs:
            raise
    except TokenmillError:
        raise
    except Exception as error:
        # Drop tokenmill's and runpy's frames from the top of the traceback.
        frames = error.__traceback__
        while frames and frames.tb_frame.f_code.co_filename != os.path.abspath(path):
            frames = frames.tb_next
        traceback.print_exception(type(error), error, frames)
        what = "the script has failed"
        if options.mode.dry_run and script_state.runs:
            script_state.finish()
            what += ", perhaps because a dry run produces no results; the plan shows the executors so far"
        raise JobError(what, where=path, got=f"{type(error).__name__}: {error}") from error
    if not script_state.runs:
        raise ConfigError(
            "the script has ended without giving tokenmill anything to run",
            where=path,
            expected="a call of run() on a LocalPipelineExecutor or a SlurmPipelineExecutor",
        )


command(datatrove, command_class=_ScriptCommand)
