"""The ``tokenmill recipes`` command, which lists recipes, describes one, or copies it for editing."""

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.cli.command import command
from tokenmill.cli.editing.schemas import with_schema_line
from tokenmill.cli.recipe_text import (
    STAGES,
    RecipeHeader,
    describe_recipe,
    print_command,
    print_recipe,
    print_rows,
    read_header,
    rename_example,
)
from tokenmill.errors import ConfigError, FormatError, InputError, StorageError
from tokenmill.operations.tables import print_heading
from tokenmill.recipes import find_recipe, list_recipes
from tokenmill.recipes.draft import is_shipped

_MAIN_RECIPES = [
    "quickstart",
    "own-model",
    "chat-model",
    "web",
    "documents",
    "fineweb",
    "dedup",
    "tokens",
    "publish",
    "llama-10m",
    "llama-135m",
    "llama-1.2b",
    "llama-8b",
    "llama-70b",
    "continue-pretraining",
    "evaluate",
    "sft",
    "dpo",
    "reward-model",
    "grpo",
    "environments",
    "distill",
    "batch",
    "doctor",
]
"""The recipes that the guide uses, as it names them, in listing order. The others are only counted."""
_NO_STAGE = "Other"


@command
def recipes(
    name: Annotated[
        str, typer.Argument(metavar="[NAME]", help="The name of a shipped recipe, or a recipe file.")
    ] = "",
    copy: Annotated[
        str | None,
        typer.Option("--copy", metavar="FILE", help="Write a copy of the recipe to edit; never overwrites."),
    ] = None,
    *,
    show_all: Annotated[
        bool, typer.Option("--all", help="Describe every recipe, not only the main ones.")
    ] = False,
    output: Output,
) -> None:
    """List the recipes by stage, or show the inputs, jobs and example command of one recipe."""
    if not name and copy is not None:
        raise ConfigError(
            "--copy needs a recipe",
            where="tokenmill recipes",
            fix="tokenmill recipes NAME --copy FILE; `tokenmill recipes` lists the names",
        )
    if not name:
        rows = _list()
        output.show(rows, lambda: _print_list(rows, show_all), "\n".join(row["name"] for row in rows))
        return
    about = describe_recipe(name)
    if copy is None:
        output.show(about, lambda: print_recipe(about), about["command"])
        return
    _write_copy(about["file"], about["name"], copy)
    copied = describe_recipe(copy)
    output.show(copied, lambda: _print_copy(copied, copy), copy)


def _list() -> list[dict[str, str]]:
    rows = []
    for name, file in list_recipes().items():
        try:
            header = read_header(storage.read_text(file))
        except (InputError, FormatError) as error:  # a user's file must not hide the others
            header = RecipeHeader(summary=error.what)
        rows.append({"name": name, "stage": header.stage, "summary": header.summary, "file": file})
    return sorted(rows, key=lambda row: (*STAGES, "").index(row["stage"]))


def _write_copy(source: str, name: str, target: str) -> None:
    """Copy a recipe file, and make its example command run the copy.

    Nothing else needs to change, because no path in a recipe is relative to its file.
    """
    option = f"--copy {shlex.quote(target)}"
    if not target.endswith((".yaml", ".yml")):
        is_folder = not target or target.endswith("/") or os.path.isdir(target)
        suggested_name = storage.join(target or ".", Path(source).name) if is_folder else f"{target}.yaml"
        raise ConfigError(
            "the name of the copy does not end with .yaml or .yml",
            where=option,
            expected="a name that ends with .yaml or .yml",
            fix=f"--copy {shlex.quote(suggested_name)}",
        )
    lines = storage.read_text(source).splitlines(keepends=True)
    names = (name, Path(source).stem)
    text = "".join(rename_example(line, names, target) if line.startswith("#") else line for line in lines)
    try:
        is_new = storage.publish_once(target, with_schema_line(text, "recipe").encode())
    except StorageError as error:
        raise StorageError(
            "could not write the copy",
            where=option,
            got=error.got or error.what,
            fix="choose a folder that you may write to, on a disk that has space and supports hard links",
        ) from error
    if not is_new:
        raise ConfigError("the file already exists", where=option, fix="choose another name, or remove it")


def _print_list(rows: Sequence[Mapping[str, str]], show_all: bool) -> None:
    print("Recipes, by stage")
    rows = sorted(rows, key=lambda row: _natural_order(row["name"]))
    described = rows if show_all else _select_main(rows)
    width = max((len(row["name"]) for row in described), default=0)
    for stage in (*STAGES, ""):
        lines = [(row["name"], row["summary"]) for row in described if row["stage"] == stage]
        num_others = sum(row["stage"] == stage for row in rows) - len(lines)
        if num_others:
            lines.append(("", f"and {num_others} more"))
        if lines:
            print_heading(stage or _NO_STAGE)
            print_rows([(name.ljust(width), text) for name, text in lines])
    print("\n`tokenmill recipes NAME` shows inputs and jobs; --copy FILE writes a copy.")
    if show_all:
        _print_other_names(rows)
    else:
        print("`tokenmill recipes --all` describes every recipe.")


def _print_other_names(rows: Sequence[Mapping[str, str]]) -> None:
    """Explain the names that only the short list has, such as grpo for verifiable-rewards."""
    names_by_file = {row["file"]: row["name"] for row in rows}
    for row in _select_main(rows):
        if row["name"] not in names_by_file.values():
            print(f"`{row['name']}` is another name of `{names_by_file[row['file']]}`.")


def _select_main(rows: Sequence[Mapping[str, str]]) -> list[Mapping[str, str]]:
    """Return the rows of the main shipped recipes, followed by those of the user's own recipes."""
    shipped = {row["file"]: row for row in rows if is_shipped(row["file"])}
    selected: list[Mapping[str, str]] = []
    for name in _MAIN_RECIPES:
        file = find_recipe(name)  # grpo is another name of verifiable-rewards
        if file in shipped:
            selected.append({**shipped[file], "name": name})
    return [*selected, *(row for row in rows if row["file"] not in shipped)]


def _natural_order(name: str) -> tuple[str, float]:
    """Return a key that sorts models by their size: llama-135m, llama-1.2b, llama-32b."""
    match = re.fullmatch(r"(.*-)(\d+(?:\.\d+)?)([mb])", name)
    if not match:
        return name, 0
    family, number, unit = match.groups()
    return family, float(number) * (1000 if unit == "b" else 1)


def _print_copy(about: Mapping[str, Any], target: str) -> None:
    print(f"written to {target}; edit it, then:")
    print_command(about["command"], "  ")
