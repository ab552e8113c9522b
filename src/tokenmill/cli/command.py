"""Definition of a command: common options, output and errors."""

import contextlib
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass
from typing import Annotated, Any

import typer

import tokenmill
from tokenmill import storage
from tokenmill.api.options import ControllerOption, DetachOption, Output, SetOption
from tokenmill.api.stream_encoding import escape_symbols
from tokenmill.commit import find_commit
from tokenmill.environment import variables
from tokenmill.errors import TokenmillError
from tokenmill.executors.control.trust import TRUST_OPTION, trust_scope
from tokenmill.listing.cache import cached_listings
from tokenmill.run_folder.secrets import Redactor, secret_values
from tokenmill.run_folder.secrets.declared import build_redactor, run_redactor
from tokenmill.run_folder.secrets.streams import filtered_streams, hide_in_streams
from tokenmill.values import missing_package

__all__ = [
    "ControllerOption",
    "DetachOption",
    "Output",
    "RunArgument",
    "SetOption",
    "app",
    "choose_run_dir",
    "show_errors",
]

_OTHER_USERS_OF_RUNS = ("alerts", "attach", "doctor", "serve", "status", "sync")
"""Commands that may reach ``confirm_run``, besides those that have the options of an executor."""
_TRUST_PARAMETER = inspect.Parameter(
    "trust_run",
    inspect.Parameter.KEYWORD_ONLY,
    default=False,
    annotation=Annotated[
        bool, typer.Option(TRUST_OPTION, help="Do not ask before using the code of another account's run.")
    ],
)

app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    # a command's help is a sentence; 80 columns would cut most
    context_settings={"max_content_width": 120, "help_option_names": ["-h", "--help"]},
)


def command(
    function: Callable[..., None], group: typer.Typer = app, name: str = "", command_class: Any = None
) -> Callable[..., None]:
    """Register a function as a command of ``group``; its docstring is the help.

    Dataclass parameters are flattened into options, and errors are printed as one block on stderr.
    """
    parameters = inspect.signature(function).parameters
    groups: dict[str, Any] = {
        key: item.annotation for key, item in parameters.items() if is_dataclass(item.annotation)
    }
    flat = [item for key, item in parameters.items() if key not in groups]
    for cls in groups.values():
        flat += [
            inspect.Parameter(
                item.name, inspect.Parameter.KEYWORD_ONLY, default=item.default, annotation=item.type
            )
            for item in fields(cls)
        ]
    if "placement" in groups or function.__name__ in _OTHER_USERS_OF_RUNS:
        flat.append(_TRUST_PARAMETER)

    def wrapper(**values: Any) -> None:
        is_trusted = values.pop(_TRUST_PARAMETER.name, False)
        arguments = dict(values)
        for key, cls in groups.items():
            values[key] = cls(**{item.name: values.pop(item.name) for item in fields(cls)})
        if values["output"].json or values["output"].quiet:
            escape_symbols()
        with show_errors(values["output"].debug), cached_listings(), trust_scope(is_trusted=is_trusted):
            _hide_secrets(arguments)
            try:
                function(**values)
            except ModuleNotFoundError as error:  # commands import late what needs an extra
                raise missing_package(error.name or "", "this command") from error

    wrapper.__name__, wrapper.__doc__ = name or function.__name__, function.__doc__
    wrapper.__annotations__ = {item.name: item.annotation for item in flat}
    wrapper.__dict__["__signature__"] = inspect.Signature(flat)  # typer reads options from it
    group.command(cls=command_class)(wrapper)
    return function


def _hide_secrets(arguments: dict[str, Any]) -> None:
    """Keep the secrets that a command's arguments and its run declare out of what it prints."""
    hide_in_streams(build_redactor(arguments, {}, arguments.get("notify") or ()).text)
    run_dir = arguments.get("run_dir")
    # An object store that does not answer would be waited for twice.
    if isinstance(run_dir, str) and storage.is_local(run_dir):
        with contextlib.suppress(Exception):  # the command itself reports a damaged run, or repairs it
            hide_in_streams(run_redactor(run_dir).text)


@contextlib.contextmanager
def show_errors(debug: bool) -> Iterator[None]:
    """Print an error as one block and exit; no traceback unless it is asked for.

    Neither the error nor anything else that is printed within the context has control characters.
    """
    with filtered_streams(), _exit_on_error(debug):
        yield


@contextlib.contextmanager
def _exit_on_error(debug: bool) -> Iterator[None]:
    try:
        yield
    except typer.Exit:
        raise
    except KeyboardInterrupt as interrupt:  # the driver of a run notes how to continue
        print("interrupted", *getattr(interrupt, "__notes__", ()), sep="; ", file=sys.stderr)
        raise typer.Exit(130) from None
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise typer.Exit(1) from None
    except Exception as error:
        # Only errors lose these: by its name, NUM_TOKENS is a secret too, and a table may show that number.
        hide_in_streams(Redactor(secret_values(variables())).text)
        if debug:
            traceback.print_exc()  # ends with the message
            raise typer.Exit(1) from None
        if isinstance(error, TokenmillError):
            message = str(error)
        else:
            message = f"{type(error).__name__}: {error}\n  fix: this is unexpected; --debug shows where it is"
        print(f"error: {message}", *getattr(error, "__notes__", ()), sep="\n  note: ", file=sys.stderr)
        is_usage = isinstance(error, TokenmillError) and error.tag == "unknown_flag"
        raise typer.Exit(2 if is_usage else 1) from None


RecipeArgument = Annotated[
    str, typer.Argument(help="A recipe file, or a name that `tokenmill recipes` lists.")
]
RunArgument = Annotated[str, typer.Argument(help="Folder of the run.")]
RunOption = Annotated[
    str | None,
    typer.Option("--run-dir", help="Folder of the run; new, or to continue. Default: runs/RECIPE."),
]
SweepOption = Annotated[
    list[str] | None,
    typer.Option(
        "--sweep",
        metavar="KEY=A,B,C",
        help="Run with each of these values, and compare. Repeatable: every combination is a member.",
    ),
]


def choose_run_dir(recipe: str, run_dir: str | None) -> str:
    """Return the folder that ``--run-dir`` names, or one that is named after the recipe's file.

    >>> choose_run_dir("llama-1.2b", None), choose_run_dir("recipes/mine.yaml", None)
    ('runs/llama-1.2b', 'runs/mine')
    """
    name = os.path.basename(recipe).removesuffix(".yaml").removesuffix(".yml")
    return f"runs/{name}" if run_dir is None else run_dir


def _print_version(wanted: bool) -> None:
    if wanted:
        print(f"tokenmill {tokenmill.__version__} (commit {find_commit() or 'unknown'})")
        raise typer.Exit


@app.callback()
def options(
    version: Annotated[
        bool, typer.Option("--version", help="Print the version.", is_eager=True, callback=_print_version)
    ] = False,
) -> None:
    """Turn web crawl into an evaluated language model, on one machine or a SLURM cluster."""
