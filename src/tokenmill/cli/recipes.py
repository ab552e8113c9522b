"""``tokenmill recipes``.

All that it shows comes from the recipe's file, and no entry is imported. Comments are optional::

    # Training: The stage, and a summary of one line
    #
    # A description. Paragraphs are wrapped again; an item begins with "- "; indented lines are kept.
    #
    #     tokenmill run NAME --run-dir RUN --set inputs.tokens=SHARDS
    #
    # Notes on the command. Without an example, one is made of the required inputs.
    name: NAME
    inputs:
      tokens: null  # a description, here or in the lines above
"""

import contextlib
import itertools
import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import typer

from tokenmill import config, storage
from tokenmill.cli.command import Output, command
from tokenmill.editing.schemas import with_schema_line, without_schema_line
from tokenmill.errors import ConfigError, FormatError, InputError, MissingExtraError, StorageError
from tokenmill.operations.tables import print_heading, terminal_width
from tokenmill.recipes import find_recipe, list_recipes, load_outline, recipe_of_values
from tokenmill.recipes.draft import is_shipped
from tokenmill.recipes.keys.short import find_model_input
from tokenmill.run_folder.jobs.job import Recipe

__all__ = ["STAGES", "recipes"]

STAGES = ("End to end", "Data", "Training", "Evaluation", "Alignment", "Inference", "Cluster")
"""Stages that a recipe's first line may name, in the order of the list."""
_MAIN_RECIPES = [
    "quickstart",
    "own-model",
    "chat-model",
    "web",
    "tokens",
    "llama-1.2b",
    "evaluate",
    "sft",
    "dpo",
    "verifiable-rewards",
    "batch",
]
"""The recipes that most users need, in the order of the list; it only names the other shipped ones."""
_NO_STAGE = "Other"
_MIN_COLUMN_WIDTH = 16
_SHELL_WORD = r"""(?:'[^']*'|"[^"]*"|\S)+"""
_PROSE_PART = re.compile(rf"--set {_SHELL_WORD}|\S+")
_COMMAND_PART = re.compile(rf"(?:--[\w-]+ (?!-))?{_SHELL_WORD}")
"""An option with its value: lines break between such parts only."""


@dataclass(frozen=True, kw_only=True)
class _Header:
    """The comment lines with which a recipe file begins."""

    stage: str = ""
    summary: str = ""
    paragraphs: tuple[str, ...] = ()
    """One line each; examples keep their indentation."""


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
    """Show the inputs and jobs of a recipe and how to run it; without NAME list the recipes by stage."""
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
    about = _describe(name)
    if copy is None:
        output.show(about, lambda: _print_recipe(about), about["command"])
        return
    _write_copy(about["file"], about["name"], copy)
    copied = _describe(copy)
    output.show(copied, lambda: _print_copy(copied, copy), copy)


def _read_header(text: str) -> _Header:
    lines = itertools.dropwhile(
        lambda line: line.strip() in ("", "---"), without_schema_line(text).splitlines()
    )
    comments = itertools.takewhile(lambda line: line.startswith("#"), lines)
    texts = [line.lstrip("#").removeprefix(" ").rstrip() for line in comments]
    first, *others = list(itertools.dropwhile(lambda line: not line, texts)) or [""]
    stage, _, summary = first.partition(": ")
    if stage.capitalize() in STAGES:
        return _Header(stage=stage.capitalize(), summary=summary.strip(), paragraphs=_paragraphs(others))
    first, *others = _paragraphs([first, *others]) or [""]
    if first.startswith(" "):
        return _Header(paragraphs=(first, *others))
    return _Header(summary=first, paragraphs=tuple(others))


def _paragraphs(lines: Sequence[str]) -> tuple[str, ...]:
    """Wrapped lines joined; an empty line, an item and an indented line end a paragraph."""
    paragraphs = [""]
    for line in lines:
        last = paragraphs[-1]
        if last.endswith("\\") or (line and last and not (line.startswith((" ", "- ")) or last[0] == " ")):
            paragraphs[-1] = last.removesuffix("\\").rstrip() + " " + line.strip()
        else:
            paragraphs.append(line)
    return tuple(filter(None, paragraphs))


def _list() -> list[dict[str, str]]:
    rows = []
    for name, file in list_recipes().items():
        try:
            header = _read_header(storage.read_text(file))
        except (InputError, FormatError) as error:  # a user's file must not hide the others
            header = _Header(summary=error.what)
        rows.append({"name": name, "stage": header.stage, "summary": header.summary, "file": file})
    return sorted(rows, key=lambda row: (*STAGES, "").index(row["stage"]))


def _describe(name: str) -> dict[str, Any]:
    """Header, inputs, jobs and command line of a recipe, as plain values."""
    url = find_recipe(name)
    values = config.load_yaml(url)
    recipe = load_outline(values)
    text = storage.read_text(url)
    header = _read_header(text)
    inputs = list(_inputs(recipe, values, text.splitlines()))
    graph = _with_members(recipe, values)
    jobs = [{"name": job.name, "entry": job.entry, "after": graph.parents(job)} for job in graph.in_order()]
    names = (recipe.name, Path(url).stem)
    header = replace(header, paragraphs=tuple(_naming(line, names, name) for line in header.paragraphs))
    about = asdict(header)
    about |= _split_at_example(about.pop("paragraphs"), name) or {
        "description": header.paragraphs,
        "command": _command_line(name, inputs),
        "notes": (),
    }
    return {"name": recipe.name, "file": storage.absolute(url), **about, "inputs": inputs, "jobs": jobs}


def _with_members(outline: Recipe, values: config.Values) -> Recipe:
    """Return the jobs of all members of a recipe's sweep; its outline if it has none, or needs overrides."""
    if values.mapping.get("sweep"):
        with contextlib.suppress(ConfigError, MissingExtraError):  # ``run`` and ``plan`` report these
            return recipe_of_values(values, need_inputs=False)
    return outline


def _naming(line: str, names: Sequence[str], new: str) -> str:
    """A line whose example runs ``new``, if it ran a recipe of one of these names."""
    match = re.match(rf"(#?\s+tokenmill run )({_SHELL_WORD})", line)
    old = match[2].strip("'\"").rpartition("/")[2] if match else ""
    if match and new.isprintable() and re.sub(r"\.ya?ml$", "", old) in names:
        return match[1] + shlex.quote(new) + line[match.end() :]
    return line


def _split_at_example(paragraphs: Sequence[str], name: str) -> dict[str, Any]:
    """Text before the recipe's own example, the example, and the text after it; empty without one."""
    starts = (f"tokenmill run {shlex.quote(name)} ", f"tokenmill {name} ")  # doctor and serve have commands
    for index, line in enumerate(paragraphs):
        if line.startswith(" ") and line.lstrip().startswith(starts):
            before, after = paragraphs[:index], paragraphs[index + 1 :]
            return {"description": before, "command": line.strip(), "notes": after}
    return {}


def _command_line(name: str, inputs: Sequence[Mapping[str, Any]]) -> str:
    words = ["tokenmill", "run", name, "--run-dir", f"runs/{re.sub(r'[.]ya?ml$', '', Path(name).name)}"]
    for item in inputs:
        words += ["--set", f"inputs.{item['name']}=PATH"] if item["required"] else []
    return shlex.join(words)


def _inputs(recipe: Recipe, values: config.Values, lines: Sequence[str]) -> Iterator[dict[str, Any]]:
    for name in values.mapping.get("inputs", ()):
        origin = values.place.origins.get(("inputs", name), "")
        yield {
            "name": name,
            "required": values.mapping["inputs"][name] is None and not _comes_with_model(name, recipe),
            "default": recipe.inputs.get(name, ()),
            "description": _comment_of(name, lines[: int(origin.removeprefix("line ") or 0)]),
        }


def _comes_with_model(name: str, recipe: Recipe) -> bool:
    """Whether an input is only read as a tokenizer, which ``external_models`` takes from a given model."""
    ports = {port for job in recipe.jobs for port, source in job.inputs.items() if source == name}
    return ports == {"tokenizer"} and any(
        job.inputs.get("checkpoint") in recipe.inputs for job in recipe.jobs
    )


def _comment_of(key: str, lines: Sequence[str]) -> str:
    """Comments above the last line and at its end, if that line is the key's own."""
    if not lines or not lines[-1].lstrip().startswith(f"{key}:"):
        return ""
    above = itertools.takewhile(lambda line: line.lstrip().startswith("#"), reversed(lines[:-1]))
    beside = re.search(r"""^(?:'[^']*'|"[^"]*"|[^'"])*?\s#(.*)""", lines[-1])
    comments = [*reversed([line.lstrip().lstrip("#") for line in above]), beside[1] if beside else ""]
    return " ".join(" ".join(comments).split())


def _write_copy(source: str, name: str, target: str) -> None:
    """Copy a recipe; its example then runs the copy. No path in a recipe is relative to its file."""
    option = f"--copy {shlex.quote(target)}"
    if not target.endswith((".yaml", ".yml")):
        is_folder = not target or target.endswith("/") or os.path.isdir(target)
        better = storage.join(target or ".", Path(source).name) if is_folder else f"{target}.yaml"
        raise ConfigError(
            "not the name of a recipe file",
            where=option,
            expected="a name that ends with .yaml or .yml",
            fix=f"--copy {shlex.quote(better)}",
        )
    lines = storage.read_text(source).splitlines(keepends=True)
    names = (name, Path(source).stem)
    text = "".join(_naming(line, names, target) if line.startswith("#") else line for line in lines)
    try:
        is_new = storage.publish_once(target, with_schema_line(text, "recipe").encode())
    except StorageError as error:
        raise StorageError(
            "could not write the copy",
            where=option,
            got=error.got or error.what,
            fix="name a file in a folder in which you may write, on a disk with space and hard links",
        ) from error
    if not is_new:
        raise ConfigError("the file exists already", where=option, fix="choose another name, or remove it")


def _print_list(rows: Sequence[Mapping[str, str]], show_all: bool) -> None:
    print("Recipes, by stage")
    rows = sorted(rows, key=lambda row: _natural_order(row["name"]))
    main = [row for name in _MAIN_RECIPES for row in rows if row["name"] == name and is_shipped(row["file"])]
    described = rows if show_all else [*main, *(row for row in rows if not is_shipped(row["file"]))]
    width = max((len(row["name"]) for row in described), default=0)
    for stage in (*STAGES, ""):
        lines = [(row["name"], row["summary"]) for row in described if row["stage"] == stage]
        if others := [row["name"] for row in rows if row["stage"] == stage and row not in described]:
            lines.append(("", f"also: {', '.join(others)}") if lines else (", ".join(others), ""))
        if lines:
            print_heading(stage or _NO_STAGE)
            _print_rows([(name.ljust(width), text) for name, text in lines])
    print("\n`tokenmill recipes NAME` shows inputs and jobs; --copy FILE writes a copy.")
    if not show_all:
        print("`tokenmill recipes --all` describes every recipe.")


def _natural_order(name: str) -> tuple[str, float]:
    """Return a key that sorts models by their size: llama-135m, llama-1.2b, llama-32b."""
    match = re.fullmatch(r"(.*-)(\d+(?:\.\d+)?)([mb])", name)
    return (match[1], float(match[2]) * (1000 if match[3] == "b" else 1)) if match else (name, 0)


def _print_recipe(about: Mapping[str, Any]) -> None:
    title = about["name"] + (f" ({about['stage'].lower()})" if about["stage"] else "")
    _print_wrapped(": ".join(filter(None, [title, about["summary"]])))
    print(about["file"])
    _print_paragraphs(about["description"], "")
    if about["inputs"]:
        print_heading("Inputs")
        model = find_model_input([item["name"] for item in about["inputs"]])
        _print_rows([_input_row(item, model) for item in about["inputs"]])
    print_heading("Jobs")
    jobs = [(job["name"], job["entry"], ", ".join(job["after"]) or "-") for job in about["jobs"]]
    _print_rows([("job", "entry", "after"), *jobs])
    print_heading("Run")
    _print_command(about["command"], "  ")
    _print_paragraphs(about["notes"], "  ", is_after_command=True)


def _input_row(item: Mapping[str, Any], model: str) -> tuple[str, str, str]:
    default = f"(default: {', '.join(item['default'])})" if item["default"] else ""
    name = "model" if item["name"] == model else item["name"]
    return name, "required" if item["required"] else "optional", f"{item['description']} {default}"


def _print_copy(about: Mapping[str, Any], target: str) -> None:
    print(f"written to {target}; edit it, then:")
    _print_command(about["command"], "  ")


def _print_paragraphs(paragraphs: Sequence[str], indent: str, *, is_after_command: bool = False) -> None:
    """Print paragraphs with empty lines between them; items and commands follow their like directly."""
    previous = " " if is_after_command else ""
    for text in paragraphs:
        if text[0] != previous or text[0] not in " -":
            print()
        previous = text[0]
        if text.startswith(" "):
            _print_command(text.strip(), "  ")
        else:
            _print_wrapped(text, indent, indent + "  " * text.startswith("- "))


def _print_rows(rows: Sequence[Sequence[str]]) -> None:
    """Print aligned columns and wrap the last; unlike ``print_table`` it never shortens a name."""
    widths = [max(len(row[index]) for row in rows) for index in range(len(rows[0]) - 1)]
    for *cells, last in rows:
        start = "  " + "".join(f"{cell:<{width}}  " for cell, width in zip(cells, widths, strict=True))
        has_room = len(start) + _MIN_COLUMN_WIDTH <= terminal_width()
        _print_wrapped(last, start, " " * len(start) if has_room else "      ")


def _print_wrapped(text: str, first: str = "", indent: str = "") -> None:
    print(*_wrap(_PROSE_PART.findall(text), first, indent, terminal_width()), sep="\n")


def _print_command(line: str, indent: str) -> None:
    """Print a command in lines that a shell joins again."""
    can_wrap = line.startswith("tokenmill ") and " #" not in line
    parts = _COMMAND_PART.findall(line) if can_wrap else [line]
    print(*_wrap(parts, indent, indent + "    ", terminal_width() - len(" \\")), sep=" \\\n")


def _wrap(parts: Sequence[str], first: str, indent: str, width: int) -> list[str]:
    """Lines of whole parts; the first begins with ``first``, the others with ``indent``."""
    lines = [first + "".join(parts[:1])]
    for part in parts[1:]:
        if len(lines[-1]) + 1 + len(part) <= width:
            lines[-1] += f" {part}"
        else:
            lines.append(indent + part)
    return [line.rstrip() for line in lines]
