"""The commands as typer has them: their page in the reference, and their table for shell completion."""

import inspect
import re
import typing
from collections.abc import Iterator
from typing import Any

from tools.lib.reference.markdown import format_code, format_table, format_text, join_blocks
from tools.lib.reference.shared_options import OptionGroup, OptionTables, Row
from typer.main import get_command

from tokenmill.api.arguments import DRY_RUN
from tokenmill.api.placement import _EXECUTORS
from tokenmill.backends.controllers import KINDS
from tokenmill.cli import COMMANDS, app
from tokenmill.cli.editing.lookup import SECTIONS
from tokenmill.cli.parsing.other_commands import SAME_COMMANDS
from tokenmill.cli.parsing.vocabulary import EXAMPLES
from tokenmill.cli.parsing.words import find_other_names
from tokenmill.data.builtin_blocks import BlockConfig
from tokenmill.evaluation.tasks.suites import SUITES

_COMMON_OPTIONS = ("--json", "--quiet", "--debug")
_HEAD = ("option", "default", "meaning")
_GROUPS = (
    OptionGroup("Executor options", "run", ("--executor",)),
    OptionGroup("SLURM options", "run", ("--account",)),
    OptionGroup("Driver options", "run", ("--detach", "--controller", "--notify", "--prometheus")),
    OptionGroup("Run options", "run", ("--set", "--hardware", "--release", "--details", "--trust-run")),
    OptionGroup("Model options", "generate", ("--device", "--plain", "--allow-module")),
    OptionGroup("Sampling options", "generate", ("--temperature",)),
    OptionGroup("Options for reading a whole run", "verify", ("--work-dir",)),
)
_SOURCES: dict[str, str | list[str]] = {
    "inspect model": [],  # a name in the table of scores
    "recipe": "recipe",
    "recipes name": "recipe",
    "fields name": sorted([*SECTIONS, *(cls.kind for cls in typing.get_args(BlockConfig))]),
    "run_dir": "run",
    "from_run": "run",
    "folders": "run",
    "job": "job",
    "target": "job",
    "overrides": "override",
    "sweep": "override",
    "site": "site",
    "site name": "site",
    "hardware": "hardware",
    "simulate": "scenario",
    "executor": [*_EXECUTORS, DRY_RUN],
    "served_model_name": [],
    "suite": list(SUITES),
    "controller": list(KINDS),
}
"""The completion of a parameter, by its name or by that of its command and its own."""
_PATH = re.compile(r"file|folder|path|model|tokenizer|shard$|source|draft|include|definitions", re.IGNORECASE)
"""Matches the name or the placeholder of a parameter that takes a path."""


def build_command_table() -> dict[str, Any]:
    """Return the content of ``commands.json``."""
    table = {}
    for name, command in _walk_commands(get_command(app), ""):
        arguments, options = _split_parameters(command)
        sources = {word: _find_source(name, each) for each in options for word in _spellings(each)}
        if name:
            sources |= {
                word: _find_source(name, each) for word, each in command.list_argument_options().items()
            }
        table[name] = {
            "arguments": [_find_source(name, each) for each in arguments],
            "repeats": any(each.nargs == -1 for each in arguments),
            "options": sources | {"--help": None},
        }
    return table


def format_commands_page() -> str:
    """Return the page with every command and its options."""
    commands = dict(_walk_commands(get_command(app), ""))
    common = [each for each in commands["run"].params if each.opts[0] in _COMMON_OPTIONS]
    del commands[""]
    tables = OptionTables(_HEAD, {name: _list_rows(command) for name, command in commands.items()}, _GROUPS)
    rows = [(f"[`{name}`](#tokenmill-{name})", format_text(line)) for name, line in COMMANDS.items()]
    return join_blocks(
        "# Commands",
        "`tokenmill COMMAND --help` prints all options of a command, including the shared ones.",
        format_table(["command", "purpose"], rows),
        "Some commands have further names:",
        format_table(
            ["command", "also accepted"],
            [
                (format_code(own), ", ".join(map(format_code, others)))
                for own, others in SAME_COMMANDS.items()
            ],
        ),
        "Every command takes these options:",
        format_table(_HEAD, map(_format_row, common)),
        *(_format_command(name, command, tables) for name, command in commands.items()),
        *tables.format_shared(),
    )


def _walk_commands(command: Any, name: str) -> Iterator[tuple[str, Any]]:
    yield name, getattr(command, "default", command)  # ``evaluate`` is a group and a command
    for child in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from _walk_commands(command.get_command(None, child), f"{name} {child}".strip())


def _split_parameters(command: Any) -> tuple[list[Any], list[Any]]:
    """Return the arguments of a command, and the options that its help shows."""
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    return arguments, [each for each in command.params if each not in arguments and not each.hidden]


def _spellings(option: Any) -> list[str]:
    return [*option.opts, *option.secondary_opts]


def _find_source(command: str, parameter: Any) -> str | list[str] | None:
    if getattr(parameter, "is_flag", False):
        return None
    for key in (f"{command} {parameter.name}", parameter.name):
        if key in _SOURCES:
            return _SOURCES[key]
    metavar = parameter.metavar or ""
    if re.fullmatch(r"[a-z0-9]+(\|[a-z0-9]+)+", metavar):
        return metavar.split("|")
    if hasattr(parameter, "type"):
        kind = parameter.type
        is_text = kind.name in ("text", "str", "path")
    else:  # later releases of Typer have none of Click's types
        kind = parameter.type_descriptor
        is_text = kind.is_path or str in (kind.annotation, *typing.get_args(kind.annotation))
    if is_text and _PATH.search(f"{metavar} {parameter.name}"):
        return "path"
    return [getattr(choice, "value", choice) for choice in getattr(kind, "choices", None) or ()]


def _format_command(name: str, command: Any, tables: OptionTables) -> str:
    arguments, _ = _split_parameters(command)
    usage = " ".join(["tokenmill", name, *map(_format_usage, arguments), "[OPTIONS]"])
    paragraphs = inspect.cleandoc(command.help or "").replace("\b", "").split("\n\n")
    return join_blocks(
        f"## tokenmill {name}",
        f"```text\n{usage}\n```",
        *map(format_text, paragraphs),
        f"```text\ntokenmill {EXAMPLES[name]}\n```",
        tables.format_own(name),
        _format_other_names(name, command),
    )


def _format_other_names(name: str, command: Any) -> str:
    """Return the table of the names that a command accepts although its help does not list them."""
    names: dict[str, list[str]] = {}
    for word, each in find_other_names(name, command.params).items():
        if each.opts[0] not in _COMMON_OPTIONS:
            names.setdefault(format_code(_format_usage(each)), []).append(format_code(word))
    rows = [(own, ", ".join(others)) for own, others in names.items()]
    return format_table(["option", "also accepted"], rows) if rows else ""


def _format_usage(parameter: Any) -> str:
    if parameter.param_type_name == "option":
        value = "" if parameter.is_flag else f" {parameter.metavar or 'VALUE'}"
        return ", ".join(_spellings(parameter)) + value
    name = parameter.name.upper() if parameter.required else f"[{parameter.name.upper()}]"
    return str(parameter.metavar or (f"{name}..." if parameter.nargs == -1 else name))


def _list_rows(command: Any) -> list[Row]:
    """Return the arguments and options of a command, without the options of every command."""
    arguments, options = _split_parameters(command)
    own = [option for option in options if option.opts[0] not in _COMMON_OPTIONS]
    return [_format_row(parameter) for parameter in [*arguments, *own]]


def _format_row(parameter: Any) -> Row:
    default = ""
    if parameter.required:
        default = "required"
    elif parameter.show_default and parameter.default is not None and parameter.default is not False:
        default = format_code(str(parameter.default))
    return format_code(_format_usage(parameter)), default, format_text(parameter.help or "")
