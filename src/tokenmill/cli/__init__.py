"""The ``tokenmill`` command line.

Every command is defined in the module of the same name. That module is imported only when the command is
used, since importing all of them takes seconds. Functionality that is also available from Python is in
``tokenmill.api``.

A command prints a table, JSON with ``--json``, or bare values with ``--quiet``. An error is printed as one
block on stderr, and the exit code is 1, or 2 for wrong usage.

The other modules support the commands. The main ones are::

    command                     the decorator, common options, output and errors
    help_layout                 the options in a command's help
    parsing/                    aliases of commands and options, path expansion, examples
    conversation/               the line editor and the slash commands of ``chat``
    resources                   ``--gpus``, ``--time`` and ``--mem`` of commands such as ``evaluate``
    result_files                scores and metrics as JSON or CSV
    queue                       the tasks of a run in SLURM's queue
    after                       ``run --after``
    pilot, simulation           predictions for ``plan``
    evaluate_models             ``evaluate MODEL``
    serve_job                   ``serve`` as a SLURM job
"""

import atexit
import importlib
from collections.abc import Iterator
from gc import freeze, set_threshold  # the submodule cli.gc would replace a global named gc
from typing import Any

import typer
from typer.core import TyperGroup

from tokenmill.api.stream_encoding import adapt_streams
from tokenmill.base.environment import use_utf8
from tokenmill.cli.command import WANTS_JSON, app, print_json_error, refuse_usage, show_errors
from tokenmill.cli.help_layout import write_names
from tokenmill.cli.parsing.other_commands import advise_command, correct_command, translate_command
from tokenmill.cli.parsing.words import suggest
from tokenmill.config.values import missing_package
from tokenmill.errors import TokenmillError

__all__ = ["COMMANDS", "app", "main"]

_GROUPS = {
    "Run recipes": {
        "recipes": "list the recipes, or show or copy one",
        "plan": "show what would be done; nothing is written or submitted",
        "run": "run a recipe, or continue a run",
        "map": "run a shell command for each of many items, like GNU parallel",
        "submit": "run your own script on several nodes, like sbatch with torchrun",
        "status": "show the progress of a run, or list your runs",
        "logs": "print or follow the logs of a run",
        "resume": "continue a run, and retry what has failed",
        "repeat": "compute a run again from its folder, and compare the results",
        "cancel": "stop running and queued tasks",
        "datatrove": "run an unchanged datatrove script",
        "convert": "write a recipe from a config of nanotron or TRL",
    },
    "Use models": {
        "evaluate": "score models on benchmarks; compare models and training runs",
        "generate": "continue or answer prompts with a model",
        "chat": "talk to a model in the terminal",
        "serve": "serve a model with an OpenAI-compatible API and a chat page",
        "export": "write a model for Hugging Face, PEFT or llama.cpp (GGUF)",
    },
    "Inspect runs and data": {
        "ui": "show runs in a browser: live curves, logs, scores, comparisons",
        "report": "print the results of a run, and write them as a web page",
        "record": "show the versions and packages that a run has used",
        "explain": "explain why a job waits, or why a shard has failed",
        "alerts": "list the restarts, stalls and other events of a run",
        "attach": "follow a running job, or open a shell on its node",
        "inspect": "show or search kept and dropped documents, or wrong answers",
        "tokens": "show tokenized data as text",
        "samples": "show the documents that a training run read in a step",
        "training-summary": "draft the EU's summary of a model's training content",
        "fields": "list the options of a recipe's job, a block or an entry",
        "sync": "send curves and scores to W&B, TensorBoard, MLflow or trackio",
    },
    "Set up and maintain": {
        "site": "show the settings of a SLURM cluster, or detect them",
        "doctor": "test the nodes, kernels and network of a new cluster",
        "compile": "compile the CPU kernels ahead, for a machine or an image",
        "completion": "print the script for Tab completion in bash, zsh or fish",
        "schema": "print the JSON schema of recipes or sites, for editors",
        "fetch": "download data into a folder, for nodes without internet",
        "nodes": "list or change the nodes that a run avoids",
        "checkpoint": "make a running training job save a checkpoint",
        "drive": "take over submitting the jobs of a run",
        "verify": "check the files of a run against their checksums",
        "remove": "remove documents from a run, by domain, URL or text",
        "gc": "free disk space, and show the sizes of runs and caches",
    },
}
COMMANDS = {name: line for group in _GROUPS.values() for name, line in group.items()}
"""The one-line summary of each command, in the order of ``--help``."""
_EVERYDAY_COMMANDS = (
    "recipes",
    "plan",
    "run",
    "submit",
    "status",
    "logs",
    "resume",
    "cancel",
    "evaluate",
    "chat",
    "serve",
    "export",
    "ui",
    "site",
)
"""The commands that ``--help`` describes. It lists the others by name."""
_EXAMPLES = {
    "Run recipes": "run own-model --data sample://pages --minutes 1",
    "Use models": "chat HuggingFaceTB/SmolLM2-135M-Instruct",
    "Inspect runs and data": "ui runs",
    "Set up and maintain": "site mine --probe",
}


class _LazyCommands(dict[str, Any]):
    """A mapping from command names to commands, which imports a command's module on first access."""

    def __missing__(self, name: str) -> Any:
        with show_errors(debug=False):  # a package that the command needs may be missing
            try:
                importlib.import_module(f"tokenmill.cli.{name.replace('-', '_')}")
            except ModuleNotFoundError as error:
                raise missing_package(error.name or "", f"tokenmill {name}") from error
        group: Any = typer.main.get_group(app)  # by now app has the commands of that module
        self.update(group.registered)
        return self[name]

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS)

    def keys(self) -> Any:
        return COMMANDS.keys()

    def items(self) -> Any:
        return [(name, self[name]) for name in COMMANDS]


class _LazyGroup(TyperGroup):
    """The top-level command group, with lazy imports, suggestions for typos, and grouped help."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.suggest_commands = False  # typer would offer `site` for `submit`
        self.registered = self.commands
        self.commands = _LazyCommands(self.registered)

    def list_commands(self, ctx: object) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: object, cmd_name: str) -> Any:
        return self.commands[cmd_name] if cmd_name in COMMANDS else None

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        ctx.meta[WANTS_JSON] = "--json" in args
        args = translate_command(args)
        name = args[0]
        if name not in COMMANDS and not ctx.resilient_parsing:
            if name == "help":
                return self.resolve_command(ctx, [*args[1:], "--help"])
            if advice := advise_command(args):
                refuse_usage(ctx, f"No such command {name!r}. {advice}")
            if closest_name := correct_command(name, COMMANDS):
                corrected_line = suggest([closest_name, *args[1:]])
                refuse_usage(
                    ctx, f"No such command {name!r}. Did you mean {closest_name!r}? {corrected_line}"
                )
            if not name.startswith("-"):
                refuse_usage(ctx, f"No such command {name!r}. Try `tokenmill --help` or `tokenmill recipes`.")
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except Exception as error:  # typer does not export the class of its usage errors
            if ctx.meta.get(WANTS_JSON) and hasattr(error, "format_message"):
                print_json_error("UsageError", TokenmillError(error.format_message()))
            raise

    def format_commands(self, ctx: object, formatter: Any) -> None:
        width = max(len(name) for name in _EVERYDAY_COMMANDS)  # the submodule cli.map hides the built-in
        for title, group in _GROUPS.items():
            rows = [(name.ljust(width), line) for name, line in group.items() if name in _EVERYDAY_COMMANDS]
            other_names = [name for name in group if name not in _EVERYDAY_COMMANDS]
            with formatter.section(title):
                formatter.write_dl(rows)
                write_names(formatter, f"{'':{width}}  also: ", other_names)
                formatter.write_text(f"$ tokenmill {_EXAMPLES[title]}")
        formatter.write_paragraph()
        formatter.write_text("Begin with `tokenmill recipes`. `tokenmill COMMAND -h` describes a command.")


app.info.cls = _LazyGroup


def main() -> None:
    """Entry point of the command line."""
    use_utf8()
    adapt_streams()
    set_threshold(200_000)  # collect less often: imports create many objects and no garbage
    atexit.register(freeze)  # skips the garbage collection at exit
    app(prog_name="tokenmill")
