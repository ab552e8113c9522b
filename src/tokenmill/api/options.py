"""Options that several commands and Python functions share, and the ``Output`` that prints their results."""

import contextlib
import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from tokenmill.base.system import is_main_thread
from tokenmill.run_folder.reporting.units import escape_controls
from tokenmill.run_folder.secrets.streams import data_stream, filtered_streams, unfiltered
from tokenmill.smoke.report import SmokeReport

DetachOption = Annotated[
    bool,
    typer.Option("--detach", help="Submit the run to SLURM and return. The run continues after you log out."),
]
DetailsOption = Annotated[
    bool,
    typer.Option(
        "--details",
        help="Show all jobs, tables and outputs instead of a summary. A dry run shows all batch scripts.",
    ),
]
SmokeTestOption = Annotated[
    bool,
    typer.Option(
        "--smoke-test",
        help="Run this command on this machine at a tiny size, in a scratch folder, with a time limit and a "
        "restart. It needs no SLURM and no GPU.",
    ),
]
SmokeSecondsOption = Annotated[
    int | None,
    typer.Option(
        "--smoke-seconds",
        min=1,
        metavar="N",
        help="With --smoke-test, let your command run for N seconds before the time limit, and after it.",
    ),
]
AllowModulesOption = Annotated[
    list[str] | None,
    typer.Option(
        "--allow-module",
        metavar="MODULE",
        help="Import this module if the checkpoint names a custom layer in it. You can repeat this option.",
    ),
]
ControllerOption = Annotated[
    str,
    typer.Option(
        "--controller",
        metavar="KIND",
        help="Choose what submits the run's jobs on SLURM: this command (process), a job that "
        "resubmits itself (job), or a short job that starts when all queued jobs have ended "
        "(gate).",
    ),
]
SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="Change a value, as in JOB.resources.cpus=4. KEY+={...} adds to a mapping. "
        "You can repeat this option.",
    ),
]


@dataclass(frozen=True, kw_only=True)
class Output:
    """The options that select how a command prints its result."""

    json: Annotated[bool, typer.Option("--json", help="Print the result, or the error, as JSON.")] = False
    quiet: Annotated[bool, typer.Option("--quiet", help="Print as little as possible.")] = False
    debug: Annotated[bool, typer.Option("--debug", help="Show the traceback of an error.")] = False

    def show(self, value: Any, table: Callable[[], object], quiet: str = "") -> None:
        """Print a result in the form that the options select.

        Args:
            value: the result as plain values, for ``--json``.
            table: the function that prints the result for people.
            quiet: the text for ``--quiet``.
        """
        with filtered_streams():
            # Programs parse the JSON and the quiet text, so these two are written exactly.
            if self.json:
                text = json.dumps(value, indent=1, ensure_ascii=False)
                print(escape_controls(text), file=unfiltered(sys.stdout))
            elif self.quiet:
                print(quiet, end="\n" if quiet else "", file=data_stream())
            else:
                table()

    def is_brief(self, *, details: bool) -> bool:
        """Return whether to shorten a plan. A plan in a file or a pipe keeps its details, as a record."""
        return sys.stdout.isatty() and not (details or self.json or self.quiet)


@dataclass(frozen=True, kw_only=True)
class _NoOutput(Output):
    """The output of a quiet Python call, which shows no result because the caller gets it as a value."""

    def show(self, value: Any, table: Callable[[], object], quiet: str = "") -> None:
        """Do nothing."""


def output_of_function(*, quiet: bool) -> Output:
    """Return the ``Output`` for a call of a Python function. With ``quiet``, only warnings are printed."""
    return _NoOutput(quiet=True) if quiet else Output()


def show_smoke_report(report: SmokeReport, output: Output) -> None:
    """Print the report of a smoke test, and then raise ``JobError`` if the test found problems."""
    output.show(report.to_json(), lambda: print(report.format_text()))
    report.raise_problems()


def print_warning(text: str) -> None:
    """Print a line on stderr."""
    print(text, file=sys.stderr)


def stdout_to_stderr() -> contextlib.AbstractContextManager[object]:
    """Return a context that redirects stdout to stderr, to keep stdout free for results.

    Outside the main thread it does nothing, since it would also redirect the output of the caller's other
    threads.
    """
    return contextlib.redirect_stdout(sys.stderr) if is_main_thread() else contextlib.nullcontext()
