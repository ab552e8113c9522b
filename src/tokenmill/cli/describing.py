"""The verb that says what can be set: fields."""

import ast
import dataclasses
import inspect
import textwrap
import typing
from collections.abc import Callable
from typing import Annotated, Any

import typer

from tokenmill.cli.command import Output, command
from tokenmill.config import load_entry, unknown
from tokenmill.data.filters.custom import find_class
from tokenmill.data.pipeline import BLOCKS, BlockConfig
from tokenmill.executors.ports import ports_of
from tokenmill.operations.tables import print_table
from tokenmill.values import added

_KIND = "kind"


@command
def fields(
    name: Annotated[
        str,
        typer.Argument(
            metavar="[NAME]",
            help="A kind of block, such as regex; a class of your own, such as mine.rules.Short; or the "
            "entry of a job.",
        ),
    ] = "",
    *,
    output: Output,
) -> None:
    """Show the options of a block or a job, with types and defaults; without NAME list the blocks."""
    kinds = {_kind(cls): cls for cls in typing.get_args(BlockConfig)}
    if not name:
        blocks = {kind: _sentence(BLOCKS[cls]) for kind, cls in sorted(kinds.items())}
        output.show(
            blocks, lambda: print_table(["block", "what it does"], [*blocks.items()]), "\n".join(blocks)
        )
        return
    names = ""
    if "." in name and name.rpartition(".")[2][0:1].isupper():  # a class; entries are functions
        cls = find_class(name, "tokenmill fields")
    elif "." in name:
        function, cls = load_entry(name, "tokenmill fields")
        names = _names(function, cls)
    elif name in kinds:
        cls = kinds[name]
    else:
        raise unknown("kind of block", name, kinds, "tokenmill fields")
    found = list(_fields(cls))
    output.show(
        found,
        lambda: _print(f"{name}: {_sentence(BLOCKS.get(cls, cls))}{names}", found),
        "\n".join(one["name"] for one in found),
    )


def _kind(cls: type[Any]) -> str:
    return str(next(item.default for item in dataclasses.fields(cls) if item.name == _KIND))


def _names(function: Callable[..., None], cls: type[Any]) -> str:
    """Lines with the inputs and ports of an entry whose settings all have defaults."""
    missing = dataclasses.MISSING
    if any(item.default is missing and item.default_factory is missing for item in dataclasses.fields(cls)):
        return ""
    found = ports_of(function, cls())
    if found is None:
        return ""
    rows = {
        "inputs, by default": [name or "one of any name" for name in found.needs],
        "and if given": found.takes,
        "ports": list(filter(None, found.gives)),
    }
    return "".join(f"\n  {title}: {', '.join(names)}" for title, names in rows.items() if names)


def _sentence(cls: Any) -> str:
    """First paragraph of a docstring; empty if it is the signature that ``dataclass`` generates."""
    found = (inspect.getdoc(cls) or "").split("\n\n")[0].replace("\n", " ")
    return "" if found.startswith(f"{cls.__name__}(") else found


def _fields(cls: type[Any], above: str = "") -> typing.Iterator[dict[str, str]]:
    """Name, type, default and meaning of each field as its source has them; those of a dataclass below it."""
    hints = typing.get_type_hints(cls)
    body = ast.parse(textwrap.dedent(inspect.getsource(cls))).body[0]
    statements = body.body if isinstance(body, ast.ClassDef) else []
    for statement, after in zip(statements, [*statements[1:], None], strict=True):
        if not (isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name)):
            continue
        name = statement.target.id
        if name == _KIND:
            continue
        if dataclasses.is_dataclass(inner := hints[name]) and isinstance(inner, type):
            yield from _fields(inner, f"{above}{name}.")
            continue
        said = after.value if isinstance(after, ast.Expr) else None
        meaning = said.value if isinstance(said, ast.Constant) else ""
        yield {
            "name": f"{above}{name}",
            "type": ast.unparse(statement.annotation),
            "default": _default(statement.value),
            "meaning": " ".join(str(meaning).split()),
        }


def _default(value: ast.expr | None) -> str:
    """A default as the source has it, without what says that later releases added it."""
    if isinstance(value, ast.Call) and ast.unparse(value.func) == added.__name__:
        [value] = value.args
    return ast.unparse(value) if value else ""


def _print(first: str, found: list[dict[str, str]]) -> None:
    print(first.removesuffix(": "))
    for one in found:
        default = f" = {one['default']}" if one["default"] else ", must be given"
        print(f"\n  {one['name']}: {one['type']}{default}")
        if one["meaning"]:
            print(textwrap.fill(one["meaning"], 100, initial_indent="      ", subsequent_indent="      "))
