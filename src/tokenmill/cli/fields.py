"""``tokenmill fields``."""

import ast
import dataclasses
import inspect
import re
import textwrap
import typing
from collections.abc import Callable
from typing import Annotated, Any

import typer

from tokenmill import moved
from tokenmill.cli.command import Output, command
from tokenmill.config import load_entry, unknown
from tokenmill.custom import import_custom
from tokenmill.data.filters.custom import find_class
from tokenmill.data.pipeline import BLOCKS, BlockConfig
from tokenmill.executors.ports import ports_of
from tokenmill.operations.tables import print_table
from tokenmill.training.optimization.class_options import SCHEDULED, is_optimizer, options_of
from tokenmill.values import added, changed

__all__: list[str] = []

_KIND = "kind"


@command
def fields(
    name: Annotated[
        str,
        typer.Argument(
            metavar="[NAME]",
            help="A kind of block, such as regex; a class of your own, such as mine.rules.Short; an "
            "optimizer, such as torch.optim.SGD; or the entry of a job.",
        ),
    ] = "",
    *,
    output: Output,
) -> None:
    """Show the options of a block, class or job, with types and defaults; without NAME list the blocks."""
    kinds = {_kind(cls): cls for cls in typing.get_args(BlockConfig)}
    if not name:
        blocks = {kind: _summary(BLOCKS[cls]) for kind, cls in sorted(kinds.items())}
        output.show(
            blocks, lambda: print_table(["block", "what it does"], [*blocks.items()]), "\n".join(blocks)
        )
        return
    ports = ""
    if "." in name and name.rpartition(".")[2][0:1].isupper():  # a class; entries are functions
        cls = _find_class(name)
    elif "." in name:
        function, cls = load_entry(name, "tokenmill fields")
        ports = _describe_ports(function, cls)
    elif name in kinds:
        cls = kinds[name]
    else:
        raise unknown("kind of block", name, kinds, "tokenmill fields")
    options = list(_arguments(cls) if is_optimizer(cls) else _fields(cls))
    successor = moved.current_name(name)
    deprecation = f"\n  Deprecated: use {successor}." if successor != name else ""
    output.show(
        options,
        lambda: _print(f"{name}: {_summary(BLOCKS.get(cls, cls))}{deprecation}{ports}", options),
        "\n".join(one["name"] for one in options),
    )


def _find_class(name: str) -> type[Any]:
    """Import an optimizer or a dataclass; anything else gets the error of a block."""
    cls: type[Any] = import_custom(name, "class", "tokenmill fields")
    is_known = is_optimizer(cls) or "__dataclass_fields__" in vars(cls)
    return cls if is_known else find_class(name, "tokenmill fields")


def _arguments(cls: type[Any]) -> typing.Iterator[dict[str, str]]:
    """The same as ``_fields`` for an optimizer, with the meanings under ``Args:`` in its docstring."""
    text = f"{cls.__doc__ or ''}\n\n{cls.__init__.__doc__ or ''}"
    for name, (hint, default) in options_of(cls).items():
        found = re.search(rf"^( +){name}(?: \(.*?\))?:(.*(?:\n\1 +\S.*)*)", text, re.MULTILINE)
        meaning = " ".join(found[2].split()) if found else ""
        is_required = default is inspect.Parameter.empty
        yield {
            "name": name,
            "type": hint.__name__ if isinstance(hint, type) else str(hint).replace("typing.", ""),
            "default": SCHEDULED.get(name) or ("" if is_required else repr(default)),
            "meaning": "Set by the trainer at every step." if name in SCHEDULED else meaning,
        }


def _kind(cls: type[Any]) -> str:
    return str(next(item.default for item in dataclasses.fields(cls) if item.name == _KIND))


def _describe_ports(function: Callable[..., None], cls: type[Any]) -> str:
    """Lines with the inputs and ports of an entry whose settings all have defaults."""
    missing = dataclasses.MISSING
    if any(item.default is missing and item.default_factory is missing for item in dataclasses.fields(cls)):
        return ""
    ports = ports_of(function, cls())
    if ports is None:
        return ""
    rows = {
        "inputs, by default": [name or "one of any name" for name in ports.needs],
        "and if given": ports.takes,
        "ports": list(filter(None, ports.gives)),
    }
    return "".join(f"\n  {title}: {', '.join(names)}" for title, names in rows.items() if names)


def _summary(cls: Any) -> str:
    """First paragraph of a docstring; empty if it is the signature that ``dataclass`` generates."""
    # an optimizer without a docstring would inherit that of torch's base class
    text = inspect.cleandoc(cls.__doc__ or "") if is_optimizer(cls) else inspect.getdoc(cls)
    summary = (text or "").split("\n\n")[0].replace("\n", " ")
    return "" if summary.startswith(f"{cls.__name__}(") else summary


def _fields(cls: type[Any], prefix: str = "") -> typing.Iterator[dict[str, str]]:
    """Name, type, default and docstring of each field, from the source; nested dataclasses are flattened."""
    hints = typing.get_type_hints(cls)
    for name, (statement, after) in _declarations(cls).items():
        if (name == _KIND and not prefix) or typing.get_origin(hints[name]) is typing.ClassVar:
            continue
        if dataclasses.is_dataclass(inner := hints[name]) and isinstance(inner, type):
            yield from _fields(inner, f"{prefix}{name}.")
            continue
        docstring = after.value if isinstance(after, ast.Expr) else None
        meaning = docstring.value if isinstance(docstring, ast.Constant) else ""
        yield {
            "name": f"{prefix}{name}",
            "type": ast.unparse(statement.annotation),
            "default": _default(statement.value),
            "meaning": " ".join(str(meaning).split()),
        }


def _declarations(cls: type[Any]) -> dict[str, tuple[ast.AnnAssign, ast.stmt | None]]:
    """Field, also an inherited one -> the statement that declares it last, and the next statement."""
    found = {}
    for owner in filter(dataclasses.is_dataclass, reversed(cls.__mro__)):
        body = ast.parse(textwrap.dedent(inspect.getsource(owner))).body[0]
        statements = body.body if isinstance(body, ast.ClassDef) else []
        for statement, after in zip(statements, [*statements[1:], None], strict=True):
            if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
                found[statement.target.id] = (statement, after)
    return found


def _default(value: ast.expr | None) -> str:
    """Source text of a default, without the markers ``added`` and ``changed``."""
    if isinstance(value, ast.Call) and ast.unparse(value.func) in (added.__name__, changed.__name__):
        [value] = value.args
    return ast.unparse(value) if value else ""


def _print(title: str, options: list[dict[str, str]]) -> None:
    print(title.removesuffix(": "))
    for option in options:
        default = f" = {option['default']}" if option["default"] else ", must be given"
        print(f"\n  {option['name']}: {option['type']}{default}")
        if option["meaning"]:
            print(textwrap.fill(option["meaning"], 100, initial_indent="      ", subsequent_indent="      "))
