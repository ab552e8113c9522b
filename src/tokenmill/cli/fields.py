"""``tokenmill fields``: list the options of a recipe's job, a block, an entry or a class.

A *block* is one step of a document pipeline, and an *entry* is the function that a job runs. The types,
defaults and descriptions are read from the config dataclasses and their docstrings, with the help of
``tokenmill.cli.editing``.
"""

import ast
import dataclasses
import inspect
import re
import shlex
import textwrap
import typing
from collections.abc import Callable
from typing import Annotated, Any, cast

import typer

from tokenmill import recipes
from tokenmill.api.options import Output
from tokenmill.cli.command import command
from tokenmill.cli.editing.docstrings import read_declarations, summarize
from tokenmill.cli.editing.keys import DescribedKey, format_default
from tokenmill.cli.editing.lookup import (
    SECTIONS,
    KeyListing,
    list_block_kinds,
    look_up_key,
    look_up_part,
    look_up_recipe,
)
from tokenmill.cli.editing.schema_builder import SchemaBuilder
from tokenmill.config.custom import import_custom
from tokenmill.config.values import load_entry, nearest
from tokenmill.data.filters.custom import find_class
from tokenmill.errors import ConfigError
from tokenmill.executors.references.named_files import is_path
from tokenmill.operations.tables import print_table
from tokenmill.recipes.flags.key_schema import Schema
from tokenmill.recipes.flags.key_walking import walk_keys
from tokenmill.run_folder.jobs.ports import ports_of
from tokenmill.training.optimization.class_options import SCHEDULED, is_optimizer, options_of

_KIND = "kind"


@command
def fields(
    name: Annotated[
        str,
        typer.Argument(
            metavar="[NAME]",
            help="A recipe; a section, such as resources; a kind of block, such as regex; a class of your "
            "own, such as mine.rules.Short; an optimizer, such as torch.optim.SGD; or the entry of a job.",
        ),
    ] = "",
    job: Annotated[
        str,
        typer.Argument(
            metavar="[JOB]",
            help="A job of the recipe NAME, a group of keys such as train.schedule, or a word to search for "
            "in the recipe's keys.",
        ),
    ] = "",
    *,
    output: Output,
) -> None:
    """List the options of a recipe's job, a block or a class, with their defaults.

    Without NAME, the command lists the blocks.
    """
    kinds = list_block_kinds()
    if not name:
        blocks = {kind: _summary(block) for kind, (_, block) in sorted(_load_blocks().items())}
        output.show(
            blocks, lambda: print_table(["block", "what it does"], [*blocks.items()]), "\n".join(blocks)
        )
    elif job:
        _show_keys(look_up_part(name, job), output)
    elif name not in kinds and (is_path(name) or name in recipes.list_recipes()):
        _show_keys(look_up_recipe(name), output)
    else:
        try:  # try a class first, since a user's package may have the name of a section, such as ``jobs``
            _show_class(name, kinds, output)
        except ConfigError:
            if (listing := look_up_key(name)) is None:
                raise
            _show_keys(listing, output)


def _show_keys(listing: KeyListing, output: Output) -> None:
    rows = [dataclasses.asdict(key) for key in listing.keys]
    output.show(rows, lambda: _print_keys(listing), "\n".join(key.name for key in listing.keys))


def _print_keys(listing: KeyListing) -> None:
    """Print each key in the syntax of ``--set``, starting with the keys that the recipe sets."""
    print(listing.title)
    groups: dict[str, list[DescribedKey]] = {}
    for key in sorted(listing.keys, key=lambda key: (not key.value, bool(key.part_of))):
        if key.value:
            heading = "Set by the recipe"
        elif key.part_of:
            heading = f"Defaults of {key.part_of}, once one of its keys is set"
        else:
            heading = "Defaults"
        groups.setdefault(heading, []).append(key)
    for heading, keys in groups.items():
        print(f"\n{heading}")
        for key in keys:
            default = f"; default {key.default}" if key.value and key.default else ""
            print(f"  {key.name}={key.value or key.default}  ({key.type}{default})")
            _print_meaning(key.meaning)
    for note in listing.notes:
        print("\n" + textwrap.fill(note, 100, break_on_hyphens=False, break_long_words=False))


def _show_class(name: str, kinds: list[str], output: Output) -> None:
    """Show the fields of a block, a class or the config of an entry."""
    ports = ""
    block = None
    is_class_name = name.rpartition(".")[2][0:1].isupper()  # entries are functions, in lower case
    if "." in name and is_class_name:
        cls = _find_class(name)
    elif "." in name:
        function, cls = load_entry(name, "tokenmill fields")
        ports = _describe_ports(function, cls)
    elif name in kinds:
        cls, block = _load_blocks()[name]
    else:
        suggestion = nearest(name, [*kinds, *recipes.list_recipes(), *SECTIONS])
        raise ConfigError(
            f"unknown kind of block, recipe, job or section {name!r}",
            where="tokenmill fields",
            expected=f"a name that `tokenmill fields` or `tokenmill recipes` lists, or {', '.join(SECTIONS)}",
            fix=suggestion
            or "search the keys of a recipe: " + shlex.join(["tokenmill", "fields", "RECIPE", name]),
        )
    options = list(_describe_optimizer_arguments(cls) if is_optimizer(cls) else _fields(cls))
    output.show(
        options,
        lambda: _print(f"{name}: {_summary(block or cls)}{ports}", options),
        "\n".join(option["name"] for option in options),
    )


def _load_blocks() -> dict[str, tuple[type[Any], Any]]:
    """Return the config class and the class of each block, by its kind."""
    from tokenmill.data.builtin_blocks import BLOCKS, BlockConfig

    return {_kind(cls): (cls, BLOCKS[cls]) for cls in typing.get_args(BlockConfig)}


def _find_class(name: str) -> type[Any]:
    """Import a class by its dotted name.

    A class that is neither an optimizer nor a dataclass is validated as a custom block, with that check's
    errors.
    """
    cls: type[Any] = import_custom(name, "class", "tokenmill fields")
    is_known = is_optimizer(cls) or "__dataclass_fields__" in vars(cls)
    return cls if is_known else find_class(name, "tokenmill fields")


def _describe_optimizer_arguments(cls: type[Any]) -> typing.Iterator[dict[str, str]]:
    """Yield the name, type, default and description of each of an optimizer's arguments.

    The descriptions come from the ``Args:`` section of its docstring.
    """
    text = f"{cls.__doc__ or ''}\n\n{cls.__init__.__doc__ or ''}"
    for name, (hint, default, is_inherited) in options_of(cls).items():
        # Match "name (type): text" together with its more deeply indented continuation lines.
        found = re.search(rf"^( +){name}(?: \(.*?\))?:(.*(?:\n\1 +\S.*)*)", text, re.MULTILINE)
        meaning = " ".join(found[2].split()) if found else ""
        is_required = default is inspect.Parameter.empty
        if is_required and is_inherited:  # such as the argument defaults of a base class
            continue
        yield {
            "name": name,
            "type": hint.__name__ if isinstance(hint, type) else str(hint).replace("typing.", ""),
            "default": SCHEDULED.get(name) or ("" if is_required else repr(default)),
            "meaning": "Set by the trainer at every step." if name in SCHEDULED else meaning,
        }


def _kind(cls: type[Any]) -> str:
    """Return the ``kind`` by which recipes name a block, given the block's config class."""
    return str(next(item.default for item in dataclasses.fields(cls) if item.name == _KIND))


def _describe_ports(function: Callable[..., None], cls: type[Any]) -> str:
    """Describe an entry's inputs and output ports, or return "" if its config has required fields."""
    missing = dataclasses.MISSING
    if any(item.default is missing and item.default_factory is missing for item in dataclasses.fields(cls)):
        return ""
    ports = ports_of(function, cls())
    if ports is None:
        return ""
    rows = {
        "inputs, by default": [name or "one of any name" for name in ports.needs],
        "optional inputs": ports.takes,
        "ports": list(filter(None, ports.gives)),
    }
    return "".join(f"\n  {title}: {', '.join(names)}" for title, names in rows.items() if names)


def _summary(cls: Any) -> str:
    # an optimizer without a docstring would inherit that of torch's base class
    return "" if is_optimizer(cls) and not cls.__doc__ else summarize(cls)


class _DeclarationBuilder(SchemaBuilder):
    """Builds the schema of one class and those nested in it, with types and docstrings as in the source."""

    def build(self, hint: Any) -> Schema:
        """Return the schema of a dataclass. Unions and lists are shown by their type, and not expanded."""
        return super().build(hint) if dataclasses.is_dataclass(hint) else {}

    def _describe_field(self, cls: type[Any], item: dataclasses.Field[Any]) -> Schema:
        statement, meaning = read_declarations(cast("Any", cls))[item.name]
        declared = {"x-python-type": ast.unparse(statement.annotation), "description": meaning}
        return super()._describe_field(cls, item) | declared


def _fields(cls: type[Any]) -> typing.Iterator[dict[str, str]]:
    """Yield the name, type, default and docstring of each field, flattening nested dataclasses."""
    builder = _DeclarationBuilder(has_references=False)
    for key in walk_keys(builder.build(cls), builder.definitions):
        if key.is_innermost and key.path not in ((), (_KIND,)):
            has_default = "default" in key.schema
            yield {
                "name": ".".join(key.path),
                "type": key.schema["x-python-type"],
                "default": repr(key.schema["default"]) if has_default else format_default(key.schema),
                "meaning": key.schema["description"],
            }


def _print(title: str, options: list[dict[str, str]]) -> None:
    print(title.removesuffix(": "))
    for option in options:
        default = f" = {option['default']}" if option["default"] else ", must be given"
        print(f"\n  {option['name']}: {option['type']}{default}")
        _print_meaning(option["meaning"])


def _print_meaning(meaning: str) -> None:
    if meaning:
        print(textwrap.fill(meaning, 100, initial_indent="      ", subsequent_indent="      "))
