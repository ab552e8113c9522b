"""The ``command`` decorator, and the parsing, output and error handling that all commands share.

Every command module registers its function with ``@command``. The decorator builds on typer, and adds three
things:

- A parameter whose type is a dataclass, such as ``Output``, becomes one option per field.
- ``TokenmillCommand`` accepts aliases of options and expands paths before typer parses the arguments.
- Errors are printed as one block without a traceback, and secrets are hidden in all output.
"""

import contextlib
import inspect
import itertools
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field, fields, is_dataclass
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

import tokenmill
from tokenmill import storage
from tokenmill.api.options import Output, print_warning
from tokenmill.api.stream_encoding import escape_symbols
from tokenmill.base.environment import variables
from tokenmill.base.jit.compiling import on_unannounced_compile
from tokenmill.cli.help_layout import write_folded_options
from tokenmill.cli.parsing.vocabulary import EXAMPLES
from tokenmill.cli.parsing.words import CommandLine, find_other_names, is_argument
from tokenmill.commit import find_commit
from tokenmill.config.values import missing_package
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.allocation_notice import listen_for_notice
from tokenmill.executors.control.trust import TRUST_OPTION, trust_scope
from tokenmill.run_folder.listing.cache import cached_listings
from tokenmill.run_folder.secrets import Redactor, secret_values
from tokenmill.run_folder.secrets.declared import build_redactor, run_redactor
from tokenmill.run_folder.secrets.streams import clean_text, filtered_streams, hide_in_streams

_MORE_COMMANDS_WITH_TRUST = ("alerts", "attach", "doctor", "logs", "serve", "status", "sync")
"""Commands that get ``--trust-run`` although they have no executor options.

They may use code from another account's run, which ``confirm_run`` asks about.
"""
_COMMANDS_WITHOUT_SBATCH = ("cancel", "explain", "gc", "nodes")
"""Commands without sbatch's options. Otherwise ``cancel --partition NAME`` would look like a filter."""
_COMMANDS_WITHOUT_TEXT = ("evaluate", "export", "fetch", "plan", "repeat", "resume", "run", "serve")
"""Commands of launchers whose arguments are never a mere space, as a prompt or a user's command may be."""
_SBATCH_OPTIONS = (
    "account",
    "partition",
    "qos",
    "constraint",
    "reservation",
    "gpu_type",
    "exclude",
    "nodelist",
    "begin",
    "mail_user",
    "mail_type",
    "exclusive",
)
_COMMANDS_WITH_FOLDED_HELP = ("evaluate", "serve")
"""Commands with so many options of their own that their help only names ``_FOLDED_OPTIONS``."""
_FOLDED_OPTIONS = (
    *_SBATCH_OPTIONS,
    "controller",
    "workers",
    "requeue",
    "batch_script",
    "sbatch_args",
    "dependency",
    "prometheus",
    "notify",
)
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
    # Help texts are full sentences, most of which would wrap at 80 columns.
    context_settings={"max_content_width": 120, "help_option_names": ["-h", "--help"]},
)


WANTS_JSON = "tokenmill.wants_json"
"""Key in a context's ``meta`` that says whether usage errors should also be printed as JSON."""
_LINE_KEY = "tokenmill.command_line"
_RUNNING_LINE: ContextVar[CommandLine | None] = ContextVar("command_line", default=None)


class TokenmillCommand(TyperCommand):
    """A typer command that accepts option aliases, expands paths, and shows an example in its help."""

    @property
    def full_name(self) -> str:
        """The command's name as typed after ``tokenmill``, including the group of a subcommand."""
        name = self.name or ""
        if f"evaluate {name}" in EXAMPLES:  # a subcommand of `evaluate`
            return f"evaluate {name}"
        return name.removesuffix("-models")  # `evaluate MODEL` is registered as evaluate-models

    def read_line(self, ctx: Any, args: list[str]) -> CommandLine:
        """Match the command-line arguments with the command's parameters."""
        return CommandLine(self.full_name, self.get_params(ctx), args)

    def list_repeated(self, ctx: Any, line: CommandLine) -> list[str]:
        """Return the options that take one value and were given several."""
        return line.list_repeated()

    def _explain_lone_space(self, ctx: Any, args: list[str]) -> str:
        """Return the error text for the word that a shell makes of a backslash and a space, or ""."""
        if self.full_name not in _COMMANDS_WITHOUT_TEXT:
            return ""
        for before, word in itertools.pairwise([self.full_name, *args]):
            if word == "--":
                break
            if word in (" ", "\t", " #") and not self._may_take_value(ctx, before):
                return (
                    "A space follows the backslash at the end of a line, so the command does not continue on "
                    "the next line. Remove everything after that backslash."
                )
        return ""

    def _may_take_value(self, ctx: Any, word: str) -> bool:
        """Return whether a word is an option that is not known to be a switch."""
        from tokenmill.recipes.flags import standard  # deferred: few commands need the recipes' flags

        if not word.startswith("-") or "=" in word:
            return False
        for parameter in self.get_params(ctx):
            if word in (*parameter.opts, *parameter.secondary_opts):
                return not getattr(parameter, "is_flag", False)
        flag = standard.ALL_OPTIONS.get(standard.find_standard_name(word.lstrip("-")))
        return flag is None or bool(flag.metavar)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Validate the arguments, rewrite aliases to the declared option names, and parse the result."""
        if not ctx.info_name and ctx.parent:  # a group's default command takes its place in the usage line
            ctx.info_name = ctx.parent.info_name
            ctx.parent = ctx.parent.parent
        if problem := self._explain_lone_space(ctx, args):
            refuse_usage(ctx, problem)
        line = self.read_line(ctx, args)
        ctx.meta[_LINE_KEY] = line
        if line.has("--help", "-h"):
            return super().parse_args(ctx, ["--help"])
        ctx.meta[WANTS_JSON] = line.has("--json")
        if line.has_unknown_options():
            refuse_usage(ctx, line.explain_smoke_test() or line.explain_options())
        if problem := line.explain_dry_run() or line.explain_conflicts() or line.explain_arguments():
            refuse_usage(ctx, problem)
        with filtered_streams(), _exit_on_error(_TrackedOutput(json=line.has("--json"))):
            line.resolve_paths()
        # A launcher appends its user's flags to its own, so that they override them.
        if not line.has("--batch-script", "--requeue"):
            for name in self.list_repeated(ctx, line):
                print_warning(f"warning: {name} is given more than once, and only its last value is used")
        for note in line.list_notes():
            print_warning(note)
        if sys.argv[1:2] == [self.name]:
            # These arguments may be passed on to a run's frozen code.
            sys.argv[2:] = line.words()
        try:
            return super().parse_args(ctx, line.words())
        except typer.BadParameter as error:
            if typed := line.find_typed_name(error.param):
                error.param_hint = repr(typed)
            raise

    def invoke(self, ctx: Any) -> Any:
        """Run the command, remembering its arguments so that errors can name options as they were typed."""
        token = _RUNNING_LINE.set(ctx.meta.get(_LINE_KEY))
        try:
            return super().invoke(ctx)
        finally:
            _RUNNING_LINE.reset(token)

    def list_argument_options(self) -> dict[str, Any]:
        """Return the positional arguments that can also be given as options, by the option's name."""
        found: dict[str, Any] = {}
        for name, parameter in find_other_names(self.full_name, self.params).items():
            if is_argument(parameter) and parameter not in found.values():
                found[name] = parameter
        return found

    def format_help_text(self, ctx: Any, formatter: Any) -> None:
        """Write the description, and then the example, which is never wrapped so that it can be pasted."""
        super().format_help_text(ctx, formatter)
        if example := EXAMPLES.get(self.full_name):
            formatter.write(f"\nExample:\n  tokenmill {example}\n")

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments and the options."""
        if self.full_name in _COMMANDS_WITH_FOLDED_HELP:
            write_folded_options(ctx, formatter, self.get_params(ctx), _FOLDED_OPTIONS)
        else:
            super().format_options(ctx, formatter)

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        """List the options that can be used instead of positional arguments at the end of the help."""
        super().format_epilog(ctx, formatter)
        if names := self.list_argument_options():
            formatter.write_paragraph()
            formatter.write_text(f"You can also pass arguments by name: {', '.join(names)}.")


def refuse_usage(ctx: Any, message: str) -> None:
    """Raise a usage error, with secrets and control characters removed from the message.

    The message may repeat what the user typed.
    """
    ctx.fail(clean_text(Redactor(secret_values(variables())).text(message)))


@dataclass(frozen=True, kw_only=True)
class _TrackedOutput(Output):
    """An ``Output`` that remembers what it has shown.

    An error is printed as JSON only if nothing was shown, since a second JSON document would break stdout.
    """

    shown: list[Any] = field(default_factory=list)

    def show(self, value: Any, table: Callable[[], object], quiet: str = "") -> None:
        self.shown.append(value)
        super().show(value, table, quiet)


def print_json_error(kind: str, error: TokenmillError) -> None:
    """Print an error on stdout as a JSON object, with secrets hidden."""
    parts = {key: clean_text(str(getattr(error, key))) for key in ("what", "where", "expected", "got", "fix")}
    Output(json=True).show({"error": {"type": kind, **parts}}, lambda: None)


def command(
    function: Callable[..., None],
    group: typer.Typer = app,
    name: str = "",
    command_class: type[TyperCommand] = TokenmillCommand,
) -> Callable[..., None]:
    """Register a function as a command of ``group``, with its docstring as the help text.

    Dataclass parameters are flattened into options, and errors are printed as one block on stderr.
    """
    parameters = inspect.signature(function).parameters
    option_classes: dict[str, Any] = {
        key: item.annotation for key, item in parameters.items() if is_dataclass(item.annotation)
    }
    own_parameters = {key: item for key, item in parameters.items() if key not in option_classes}

    # Build the signature that typer sees, in which each dataclass parameter is replaced by its fields.
    flat_parameters = list(own_parameters.values())
    for option_class in option_classes.values():
        flat_parameters += _list_field_parameters(option_class, function.__name__)
    if "placement" in option_classes or function.__name__ in _MORE_COMMANDS_WITH_TRUST:
        flat_parameters.append(_TRUST_PARAMETER)

    def wrapper(**values: Any) -> None:
        is_trusted = values.pop(_TRUST_PARAMETER.name, False)
        arguments = dict(values)
        # Reassemble the dataclasses from the flat options.
        for key, option_class in option_classes.items():
            # A command's own parameter wins over a field of that name, as with `nodes --exclude`.
            names = {item.name for item in fields(option_class)} - own_parameters.keys()
            field_values = {name: values.pop(name) for name in names if name in values}
            values[key] = _TrackedOutput(**field_values) if key == "output" else option_class(**field_values)
        if getattr(values.get("placement"), "executor", "") == "allocation":
            listen_for_notice()  # the signal may arrive while the recipe is still loading
        output = values["output"]
        if output.json or output.quiet:
            escape_symbols()
        with (
            filtered_streams(),
            _exit_on_error(output),
            cached_listings(),
            trust_scope(is_trusted=is_trusted),
            on_unannounced_compile(lambda: _announce_compiling(output)),
        ):
            _hide_secrets(arguments)
            try:
                function(**values)
            except ModuleNotFoundError as error:  # commands import optional dependencies lazily
                raise missing_package(error.name or "", "this command") from error

    wrapper.__name__ = name or function.__name__
    wrapper.__doc__ = function.__doc__
    wrapper.__annotations__ = {item.name: item.annotation for item in flat_parameters}
    wrapper.__dict__["__signature__"] = inspect.Signature(flat_parameters)  # typer reads options from it
    group.command(cls=command_class)(wrapper)
    return function


def _list_field_parameters(option_class: Any, command_name: str) -> list[inspect.Parameter]:
    """Return one keyword parameter for each field of a dataclass that the command offers as an option."""
    return [
        inspect.Parameter(
            item.name, inspect.Parameter.KEYWORD_ONLY, default=item.default, annotation=item.type
        )
        for item in fields(option_class)
        if not (item.name in _SBATCH_OPTIONS and command_name in _COMMANDS_WITHOUT_SBATCH)
    ]


def _announce_compiling(output: Output) -> None:
    if sys.stderr.isatty() and not output.quiet:
        print_warning("compiling kernels for this machine; later starts are faster")


def _hide_secrets(arguments: dict[str, Any]) -> None:
    """Hide the secrets of a command's arguments and of its run in everything that it prints."""
    hide_in_streams(build_redactor(arguments, {}, arguments.get("notify") or ()).text)
    run_dir = arguments.get("run_dir")
    # Skip runs in an object store: if the store does not answer, the command would wait for it twice.
    if isinstance(run_dir, str) and storage.is_local(run_dir):
        with contextlib.suppress(Exception):  # the command itself reports a damaged run, or repairs it
            hide_in_streams(run_redactor(run_dir).text)


@contextlib.contextmanager
def show_errors(debug: bool) -> Iterator[None]:
    """Print any error in the block as one message and exit, with a traceback only if ``debug``.

    Control characters are removed from everything that the block prints.
    """
    with filtered_streams(), _exit_on_error(_TrackedOutput(debug=debug)):
        yield


@contextlib.contextmanager
def _exit_on_error(output: _TrackedOutput) -> Iterator[None]:
    """Turn exceptions into an error message and an exit code: 1, 2 for usage, or 130 for Ctrl-C."""
    try:
        yield
    except typer.Exit:
        raise
    except KeyboardInterrupt as interrupt:  # a run's driver adds a note on how to continue
        print("interrupted", *getattr(interrupt, "__notes__", ()), sep="; ", file=sys.stderr)
        raise typer.Exit(130) from None
    except BrokenPipeError:
        # The reader, such as `head`, has closed stdout. Redirect it, so that the flush at exit does not fail.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise typer.Exit(1) from None
    except Exception as error:
        # Hide secret-looking environment variables only in errors. By its name, NUM_TOKENS looks like a
        # secret too, and a normal table may have to show that number.
        hide_in_streams(Redactor(secret_values(variables())).text)
        line = _RUNNING_LINE.get()
        if line and isinstance(error, ConfigError):
            line.rename_option(error)
        if output.json and not output.shown:
            tokenmill_error = error if isinstance(error, TokenmillError) else TokenmillError(str(error))
            print_json_error(type(error).__name__, tokenmill_error)
        # Keep the error last if both streams go to one file, such as the log of a batch job.
        if sys.stdout is not None:  # it is None if the command was started with stdout closed
            with contextlib.suppress(OSError):  # a closed pipe or a full disk must not hide the error
                sys.stdout.flush()
        if output.debug:
            traceback.print_exc()  # ends with the message
            raise typer.Exit(1) from None
        if isinstance(error, TokenmillError):
            message = str(error)
        else:
            message = (
                f"{type(error).__name__}: {error}\n  fix: this is unexpected; --debug shows the traceback"
            )
        print(f"error: {message}", *getattr(error, "__notes__", ()), sep="\n  note: ", file=sys.stderr)
        is_usage = isinstance(error, TokenmillError) and error.tag == "unknown_flag"
        raise typer.Exit(2 if is_usage else 1) from None


RecipeArgument = Annotated[
    str, typer.Argument(help="A recipe file, or a name that `tokenmill recipes` lists.")
]
RunArgument = Annotated[
    str, typer.Argument(metavar="RUN", help="The folder of the run, or its name in runs/.")
]
RunOption = Annotated[
    str | None,
    typer.Option(
        "--run-dir",
        metavar="DIR",
        help="Put the run in this folder, or continue the run that is there. The default is runs/RECIPE.",
    ),
]
SweepOption = Annotated[
    list[str] | None,
    typer.Option(
        "--sweep",
        metavar="KEY=A,B,C",
        help="Run once with each of these values, and compare the results. Repeat it to try every "
        "combination.",
    ),
]


def choose_run_dir(recipe: str, run_dir: str | None) -> str:
    """Return the value of ``--run-dir``, or else ``runs/NAME`` after the recipe's file name.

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
