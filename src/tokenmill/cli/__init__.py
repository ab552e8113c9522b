"""The ``tokenmill`` command line. Values come from recipes, sites and ``--set``.

Every command is defined in the module of its name, which is imported only on use, since importing all of
them takes seconds. A command prints a table, JSON with ``--json``, or bare values with ``--quiet``. An error
is one block on stderr; the exit code is 1, or 2 for wrong usage. The work that Python can ask for too is in
``tokenmill.api``. The other modules support the commands::

    command                     the decorator, common options, output and errors
    queue                       the tasks of a run in SLURM's queue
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
from tokenmill.cli.command import app, show_errors
from tokenmill.environment import use_utf8
from tokenmill.values import missing_package

__all__ = ["COMMANDS", "app", "main"]

COMMANDS = {
    "recipes": "list the recipes, or show the inputs and jobs of one; --copy",
    "plan": "show what would be done; nothing is written or submitted",
    "run": "run a recipe, or continue a run",
    "fetch": "copy a remote input into a folder, for nodes without internet",
    "status": "show the progress of a run, or list the runs in folders; --watch",
    "alerts": "list restarts, stalls and other events of a run; --send",
    "ui": "show runs in a browser: live curves, logs, scores, comparisons",
    "logs": "print the logs of attempts",
    "attach": "follow the log of a running attempt; --shell",
    "resume": "continue a run, and try failed shards again",
    "drive": "drive a run whose driver has ended",
    "checkpoint": "save a checkpoint of a running training; --wait",
    "cancel": "stop running and queued tasks",
    "nodes": "list the nodes that a run avoids; --exclude, --clear",
    "report": "write report.json and report.html",
    "sync": "send curves and scores to W&B, TensorBoard, MLflow or trackio",
    "inspect": "show what was kept and dropped, by domain; --search",
    "tokens": "show a token shard or a run's examples as text; --verify",
    "samples": "show the documents of a training's step; --loss",
    "evaluate": "score models on benchmarks; compare models and training runs",
    "generate": "continue or answer prompts with a model",
    "chat": "talk to a model in the terminal",
    "serve": "serve a model: OpenAI's API and a chat page",
    "export": "write a model for Hugging Face, PEFT or llama.cpp (GGUF)",
    "site": "show the values of a SLURM site; --probe writes a first file",
    "doctor": "check the nodes, kernels and links of a cluster; run it first",
    "fields": "list blocks, or the options of a block or an entry",
    "explain": "explain the state of a job or a shard",
    "verify": "compare every committed file with its record; --repair",
    "gc": "remove files that no record refers to",
}
"""Command -> its line in ``--help``, in this order."""
VERBS = {name: (name, summary) for name, summary in COMMANDS.items()}
"""The module and the line of each command.

Deprecated: use ``tokenmill.cli.COMMANDS``.
"""


class _LazyCommands(dict[str, Any]):
    """Commands by name, imported on first access."""

    def __missing__(self, name: str) -> Any:
        with show_errors(debug=False):  # a package that the command needs may be missing
            try:
                importlib.import_module(f"tokenmill.cli.{name}")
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
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.registered = self.commands
        self.commands = _LazyCommands(self.registered)

    def list_commands(self, ctx: object) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: object, cmd_name: str) -> Any:
        return self.commands[cmd_name] if cmd_name in COMMANDS else None

    def format_commands(self, ctx: object, formatter: Any) -> None:
        with formatter.section("Commands"):
            formatter.write_dl(list(COMMANDS.items()))


app.info.cls = _LazyGroup


def main() -> None:
    """Entry point of the command line."""
    use_utf8()
    adapt_streams()
    set_threshold(100_000)  # imports create many objects and no garbage
    atexit.register(freeze)  # skips the collection at exit
    app(prog_name="tokenmill")
