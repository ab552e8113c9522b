"""The command ``tokenmill``: few verbs over runs; values come from recipes, sites and ``--set``.

Every verb prints a table, JSON with ``--json``, or bare values with ``--quiet``. Errors are one block on
stderr; the exit code is 1, or 2 for wrong usage. Only the module of the verb in use is imported, since all of
them together take seconds.
"""

import atexit
import gc
import importlib
from collections.abc import Iterator
from typing import Any

import typer
from typer.core import TyperGroup

from tokenmill.cli.command import app, errors_shown
from tokenmill.values import missing_package

__all__ = ["app", "main"]

VERBS = {
    "plan": ("plan", "show what would be done; nothing is written or submitted"),
    "run": ("running", "run a recipe, or continue a run"),
    "status": ("status", "show the progress of a run; --watch"),
    "logs": ("looking", "print the logs of attempts"),
    "attach": ("looking", "follow the log of a running attempt; --shell"),
    "resume": ("running", "continue a run, and try failed shards again"),
    "drive": ("driving", "drive a run whose driver has ended"),
    "cancel": ("running", "stop running and queued tasks"),
    "report": ("looking", "write report.json and report.html"),
    "inspect": ("inspecting", "show what was kept and dropped, by domain; --search"),
    "tokens": ("decoding", "show what a token shard holds, as text; --verify"),
    "evaluate": ("evaluating", "compare models, benchmarks and trainings"),
    "generate": ("generate", "let a model go on with texts, or answer them"),
    "chat": ("generate", "talk to a model in the terminal"),
    "serve": ("serve", "serve a model: OpenAI's API, and a page to talk to it"),
    "site": ("site", "show the values of a SLURM site; --probe writes a first file"),
    "fields": ("describing", "list blocks, or the options of a block or an entry"),
    "explain": ("looking", "explain the state of a job or a shard"),
    "verify": ("keeping", "compare every committed file with its record; --repair"),
    "gc": ("keeping", "remove files that no record names"),
}
"""Verb -> its module and its line in ``--help``, in this order."""


class _Commands(dict[str, Any]):
    """Verb -> its command, made when it is asked for."""

    def __missing__(self, name: str) -> Any:
        with errors_shown(debug=False):  # a package that the verb needs may be missing
            try:
                importlib.import_module(f"tokenmill.cli.{VERBS[name][0]}")
            except ModuleNotFoundError as error:
                raise missing_package(error.name or "", f"tokenmill {name}") from error
        group: Any = typer.main.get_group(app)  # by now app has the commands of that module
        self.update(group.made)
        return self[name]

    def __iter__(self) -> Iterator[str]:
        return iter(VERBS)

    def keys(self) -> Any:
        return VERBS.keys()

    def items(self) -> Any:
        return [(name, self[name]) for name in VERBS]


class _Verbs(TyperGroup):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.made = self.commands
        self.commands = _Commands(self.made)

    def list_commands(self, ctx: object) -> list[str]:
        return list(VERBS)

    def get_command(self, ctx: object, cmd_name: str) -> Any:
        return self.commands[cmd_name] if cmd_name in VERBS else None

    def format_commands(self, ctx: object, formatter: Any) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, sentence) for name, (_, sentence) in VERBS.items()])


app.info.cls = _Verbs


def main() -> None:
    """Entry of the command."""
    gc.set_threshold(100_000)  # imports make many objects and no garbage
    atexit.register(gc.freeze)  # nor need the exit search them for any
    app(prog_name="tokenmill")
