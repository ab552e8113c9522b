"""Describe a recipe, for ``tokenmill recipes NAME`` and ``tokenmill run NAME --help``.

The description comes from the recipe's file and its comments, and no entry is imported. The comments are
optional::

    # Training: The stage, and a summary of one line
    #
    # A description. Paragraphs are wrapped again; an item begins with "- "; indented lines are kept.
    #
    #     tokenmill run NAME --data SHARDS
    #
    # Notes on the command. Without an example, one is made of the required inputs.
    name: NAME
    inputs:
      tokens: null  # a description, here or in the lines above
"""

import contextlib
import itertools
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.cli.editing.keys import DescribedKey, list_recipe_keys
from tokenmill.cli.editing.schemas import load_schema, without_schema_line
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.operations.tables import print_heading, terminal_width
from tokenmill.recipes import find_recipe, load_outline, recipe_of_values
from tokenmill.recipes.extended_jobs import complete_extended_jobs
from tokenmill.recipes.flags.declared import name_input_flags, read_options
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.standard import RESOURCE_OPTIONS, STANDARD_OPTIONS
from tokenmill.run_folder.jobs.job import Recipe

STAGES = ("End to end", "Data", "Training", "Evaluation", "Alignment", "Inference", "Cluster")
"""The stages that a recipe's first line may name, in the order in which recipes are listed."""
_AUTO_LABEL = "The default, auto, means"
_MIN_COLUMN_WIDTH = 16
_SHELL_WORD = r"""(?:'[^']*'|"[^"]*"|\S)+"""
_PROSE_PART = re.compile(rf"--[\w-]+ (?!-){_SHELL_WORD}|\S+")
_COMMAND_PART = re.compile(rf"(?:--[\w-]+ (?!-))?{_SHELL_WORD}")
"""Matches a shell word, or an option with its value. Lines are never broken inside a match."""
_SHOWN_RESOURCES = ("gpus", "nodes", "gpus-per-node", "ntasks", "cpus-per-task", "mem", "time")
_OUTPUT_OPTIONS = (
    ("--output FILE", "Also write one .csv, .tsv, .xlsx, .jsonl or .parquet file."),
    ("--keep-columns", "Keep the input's columns in a .jsonl or .parquet file."),
)
_COMMON_OPTIONS = (
    ("--partition NAME", "Submit to SLURM; also --account, --qos and --constraint."),
    ("--site NAME", "Submit to SLURM with the settings of a site file."),
    ("--run-dir FOLDER", "Folder of the run; the same command continues it."),
    ("--set KEY=VALUE", "Change any other value of the recipe."),
)
_RUN_OPTIONS = (
    ("--detach", "Return as soon as the jobs are queued."),
    ("--dry-run", "Show what would be done, and stop."),
    ("--smoke-test", "Try the command on this machine at a tiny size."),
)
_TRAINING_OPTIONS = (("--stop-at-step N", "Save a checkpoint and stop; `tokenmill resume` continues."),)


@dataclass(frozen=True, kw_only=True)
class RecipeHeader:
    """The comment lines with which a recipe file begins."""

    stage: str = ""
    summary: str = ""
    paragraphs: tuple[str, ...] = ()
    """The paragraphs, each joined into one line. Examples keep their indentation."""


def read_header(text: str) -> RecipeHeader:
    """Parse the comment lines at the top of a recipe file."""
    lines = itertools.dropwhile(
        lambda line: line.strip() in ("", "---"), without_schema_line(text).splitlines()
    )
    comments = itertools.takewhile(lambda line: line.startswith("#"), lines)
    texts = [line.lstrip("#").removeprefix(" ").rstrip() for line in comments]
    first_line, *other_lines = list(itertools.dropwhile(lambda line: not line, texts)) or [""]
    stage, _, summary = first_line.partition(": ")
    if stage.capitalize() in STAGES:
        paragraphs = _paragraphs(other_lines)
        return RecipeHeader(stage=stage.capitalize(), summary=summary.strip(), paragraphs=paragraphs)

    # Without a stage, the first paragraph is the summary, unless it is an indented example.
    first_paragraph, *other_paragraphs = _paragraphs([first_line, *other_lines]) or [""]
    if first_paragraph.startswith(" "):
        return RecipeHeader(paragraphs=(first_paragraph, *other_paragraphs))
    return RecipeHeader(summary=first_paragraph, paragraphs=tuple(other_paragraphs))


def _paragraphs(lines: Sequence[str]) -> tuple[str, ...]:
    """Join wrapped lines into paragraphs. An empty line, a list item or an indented line ends one."""
    paragraphs = [""]
    for line in lines:
        last = paragraphs[-1]
        starts_block = line.startswith((" ", "- ")) or last.startswith(" ")
        continues_last = last.endswith("\\") or (line and last and not starts_block)
        if continues_last:
            paragraphs[-1] = last.removesuffix("\\").rstrip() + " " + line.strip()
        else:
            paragraphs.append(line)
    return tuple(filter(None, paragraphs))


def describe_recipe(name: str, *, has_members: bool = True) -> dict[str, Any]:
    """Return a recipe's header, inputs, options, jobs and example command as JSON values.

    With ``has_members``, the jobs of every member of a sweep are listed.
    """
    url = find_recipe(name)
    values = complete_extended_jobs(yaml_values.load_yaml(url))
    recipe = load_outline(values)
    text = storage.read_text(url)
    header = read_header(text)
    inputs = list(_inputs(recipe, values, text.splitlines()))
    graph = _with_members(recipe, values) if has_members else recipe
    jobs = [{"name": job.name, "entry": job.entry, "after": graph.parents(job)} for job in graph.in_order()]
    names = (recipe.name, Path(url).stem)
    header = replace(
        header, paragraphs=tuple(rename_example(line, names, name) for line in header.paragraphs)
    )
    about = asdict(header)
    # A header without an example gets a command that is made of the required inputs.
    about |= _split_at_example(about.pop("paragraphs"), name) or {
        "description": header.paragraphs,
        "command": _command_line(name, inputs),
        "notes": (),
    }
    about |= {"inputs": inputs, "options": _describe_options(values), "jobs": jobs}
    return {"name": recipe.name, "file": storage.absolute(url), **about}


def _describe_options(values: yaml_values.Values) -> list[dict[str, str]]:
    """Return the recipe's declared options, with any default that is known without importing an entry."""
    declared = read_options(values)
    keys = list_recipe_keys(load_schema("recipe"), values.mapping) if declared else []
    # A recipe with a size input chooses its defaults at run time, so those of the schema are not shown.
    has_size_input = any(key.name.endswith(".inputs.size") for key in keys)
    rows = []
    for name, custom in declared.items():
        # An option is either defined by the recipe itself, or is one of tokenmill's standard options.
        if custom:
            target_keys = [key for key in keys if f".{key.name}".endswith(f".{custom.keys[0]}")]
            meaning = target_keys[0].meaning if target_keys else ""
            text = custom.help or meaning or f"Sets {', '.join(custom.keys)}."
            is_switch = custom.set or (target_keys and target_keys[0].type == "boolean")
            metavar = "" if is_switch else "VALUE"
        else:
            standard = STANDARD_OPTIONS[name]
            target_keys = _match_keys(standard.keys, keys)
            text = standard.help
            metavar = standard.metavar
        # Show a default only if all of the option's keys agree on it, and it is a short, meaningful value.
        defaults = {key.value or ("" if has_size_input else key.default) for key in target_keys}
        default = defaults.pop() if metavar and len(defaults) == 1 else ""
        is_shown = re.fullmatch(r"[\w.+-]+", default) and default not in ("0", "0.0", "null")
        if default == "auto":
            text += _explain_auto(target_keys[0])
        rows.append(
            {"flag": f"--{name} {metavar}".strip(), "help": text, "default": default if is_shown else ""}
        )
    return rows


def _explain_auto(key: DescribedKey) -> str:
    """Return what a key's description says after "auto:", as a sentence to append, or ""."""
    _, _, rule = key.meaning.replace("`", "").partition("auto: ")
    return f" {_AUTO_LABEL} {rule}" if rule else ""


def _match_keys(candidates: str, keys: Sequence[DescribedKey]) -> list[DescribedKey]:
    """Return the recipe keys that a standard option may set, ignoring the roles of their jobs."""
    for candidate in candidates.split():
        names = candidate.rpartition(":")[2].split(",")
        if found := [key for key in keys if any(_is_set_by(key, name) for name in names)]:
            return found
    return []


def _is_set_by(key: DescribedKey, name: str) -> bool:
    """Return whether a name in a job's config is this key, or an item of it, as in ``columns.prompt``."""
    key_name = key.name.rpartition(".config.")[2]
    is_item = key.type.startswith("mapping") and name.rpartition(".")[0] == key_name
    return name == key_name or is_item


def _with_members(outline: Recipe, values: yaml_values.Values) -> Recipe:
    """Return the recipe with its sweep expanded, or ``outline`` if it has no sweep or cannot be loaded."""
    if values.mapping.get("sweep"):
        with contextlib.suppress(ConfigError, MissingExtraError):  # ``run`` and ``plan`` report these
            return recipe_of_values(values, need_inputs=False)
    return outline


def rename_example(line: str, names: Sequence[str], new: str) -> str:
    """Replace the recipe in a ``tokenmill run`` example line with ``new``, if it is one of ``names``."""
    match = re.match(rf"(#?\s+tokenmill run )({_SHELL_WORD})", line)
    old = match[2].strip("'\"").rpartition("/")[2] if match else ""
    if match and new.isprintable() and re.sub(r"\.ya?ml$", "", old) in names:
        return match[1] + shlex.quote(new) + line[match.end() :]
    return line


def _split_at_example(paragraphs: Sequence[str], name: str) -> dict[str, Any]:
    """Split a header at its example into description, command and notes. Return {} if it has none."""
    starts = (f"tokenmill run {shlex.quote(name)} ", f"tokenmill {name} ")  # doctor and serve have commands
    for index, line in enumerate(paragraphs):
        if line.startswith(" ") and line.lstrip().startswith(starts):
            return {
                "description": paragraphs[:index],
                "command": line.strip(),
                "notes": paragraphs[index + 1 :],
            }
    return {}


def _command_line(name: str, inputs: Sequence[Mapping[str, Any]]) -> str:
    """Return an example ``tokenmill run`` command with a placeholder for each required input."""
    words = ["tokenmill", "run", name, "--run-dir", f"runs/{re.sub(r'[.]ya?ml$', '', Path(name).name)}"]
    for item in inputs:
        if item["required"]:
            words += [item["flag"], "PATH"]
    return shlex.join(words)


def _inputs(recipe: Recipe, values: yaml_values.Values, lines: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield the name, flag, default and description of each input. ``lines`` is the recipe's text."""
    flags = name_input_flags(RecipeOutline(values))
    for name in values.mapping.get("inputs", ()):
        origin = values.place.origins.get(("inputs", name), "")  # such as "line 12"
        line_number = int(origin.removeprefix("line ") or 0)
        yield {
            "name": name,
            "flag": next(f"--{flag}" for flag, input_name in flags.items() if input_name == name),
            "required": values.mapping["inputs"][name] is None and not _comes_with_another(name, recipe),
            "default": recipe.inputs.get(name, ()),
            "description": _comment_of(name, lines[:line_number]),
        }


def _comes_with_another(name: str, recipe: Recipe) -> bool:
    """Return whether an input can come with another input, and so is not required.

    That holds for a model's tokenizer, and for the held-out shards of a run that gives the tokens.
    """
    if name == "heldout" and "tokens" in recipe.inputs:
        return True
    ports = {port for job in recipe.jobs for port, source in job.inputs.items() if source == name}
    return ports == {"tokenizer"} and any(
        job.inputs.get("checkpoint") in recipe.inputs for job in recipe.jobs
    )


def _comment_of(key: str, lines: Sequence[str]) -> str:
    """Return the comments above and at the end of the last of ``lines``, if that line defines ``key``."""
    if not lines or not lines[-1].lstrip().startswith(f"{key}:"):
        return ""
    lines_above = itertools.takewhile(lambda line: line.lstrip().startswith("#"), reversed(lines[:-1]))
    comments = [line.lstrip().lstrip("#") for line in lines_above]
    comments.reverse()
    # A trailing comment starts at the first " #" outside of quotes.
    if trailing := re.search(r"""^(?:'[^']*'|"[^"]*"|[^'"])*?\s#(.*)""", lines[-1]):
        comments.append(trailing[1])
    return " ".join(" ".join(comments).split())


def print_recipe(about: Mapping[str, Any]) -> None:
    """Print the full description that ``describe_recipe`` returned."""
    title = about["name"] + (f" ({about['stage'].lower()})" if about["stage"] else "")
    _print_wrapped(": ".join(filter(None, [title, about["summary"]])))
    print(about["file"])
    _print_paragraphs(about["description"], "")
    _print_flags(about)
    print_heading("Jobs")
    jobs = [(job["name"], job["entry"], ", ".join(job["after"]) or "-") for job in about["jobs"]]
    print_rows([("job", "entry", "after"), *jobs])
    print_heading("Run")
    print_command(about["command"], "  ")
    _print_paragraphs(about["notes"], "  ", is_after_command=True)


def print_recipe_help(name: str, command: str) -> None:
    """Print the help of ``tokenmill COMMAND NAME``: an example, and the flags that most users need."""
    about = describe_recipe(name, has_members=False)
    print(f"Usage: tokenmill {command} {shlex.quote(name)} [OPTIONS]\n")
    _print_wrapped(about["summary"] or about["name"], "  ", "  ")
    print_heading("Example")
    print_command(about["command"].replace("tokenmill run ", f"tokenmill {command} ", 1), "  ")
    _print_flags(about)
    outline = RecipeOutline(yaml_values.load_yaml(about["file"]))
    if outline.select_jobs("training"):
        print_heading("Training in parts")
        print_rows(_TRAINING_OPTIONS)
    if _has_writer(outline):
        print_heading("Result")
        print_rows(_OUTPUT_OPTIONS)
    print_heading("Resources, as in sbatch")
    shown = {name: RESOURCE_OPTIONS[name] for name in _SHOWN_RESOURCES}
    print_rows([(f"--{flag} {option.metavar}", option.help) for flag, option in shown.items()])
    print_heading("Every recipe")
    print_rows([*_COMMON_OPTIONS, *(_RUN_OPTIONS if command == "run" else ())])
    print(f"\n`tokenmill {command} --help` lists the other options of the command.")
    print(f"`tokenmill fields {shlex.quote(name)} JOB` lists every key; each also works as a flag.")


def _has_writer(outline: RecipeOutline) -> bool:
    """Return whether any job of a recipe has a document writer."""
    keys = list_recipe_keys(load_schema("recipe"), outline.values.mapping)
    return any(key.name.endswith(".config.writer.format") for key in keys)


def _print_flags(about: Mapping[str, Any]) -> None:
    if about["inputs"]:
        print_heading("Inputs")
        print_rows([_input_row(item) for item in about["inputs"]])
    if about["options"]:
        print_heading("Options")
        print_rows([(row["flag"], _with_default(row["help"], row["default"])) for row in about["options"]])


def _input_row(item: Mapping[str, Any]) -> tuple[str, str, str]:
    text = _with_default(item["description"], ", ".join(item["default"]))
    if item["flag"] == "--data" and item["name"] != "data":
        text += f" (also --{item['name'].replace('_', '-')})"
    return item["flag"], "required" if item["required"] else "optional", text


def _with_default(text: str, default: str) -> str:
    return f"{text} (default: {default})" if default and _AUTO_LABEL not in text else text


def _print_paragraphs(paragraphs: Sequence[str], indent: str, *, is_after_command: bool = False) -> None:
    """Print paragraphs with blank lines between them, except between two list items or two commands."""
    # A paragraph's first character gives its kind: " " for a command, and "-" for a list item.
    previous_kind = " " if is_after_command else ""
    for text in paragraphs:
        if text[0] != previous_kind or text[0] not in " -":
            print()
        previous_kind = text[0]
        if text.startswith(" "):
            print_command(text.strip(), "  ")
        else:
            hanging = "  " if text.startswith("- ") else ""
            _print_wrapped(text, indent, indent + hanging)


def print_rows(rows: Sequence[Sequence[str]]) -> None:
    """Print aligned columns, and wrap the last column. Unlike ``print_table``, this never truncates."""
    widths = [max(len(row[index]) for row in rows) for index in range(len(rows[0]) - 1)]
    for *cells, last in rows:
        start = "  " + "".join(f"{cell:<{width}}  " for cell, width in zip(cells, widths, strict=True))
        has_room = len(start) + _MIN_COLUMN_WIDTH <= terminal_width()
        _print_wrapped(last, start, " " * len(start) if has_room else "      ")


def _print_wrapped(text: str, first: str = "", indent: str = "") -> None:
    print(*_wrap(_PROSE_PART.findall(text), first, indent, terminal_width()), sep="\n")


def print_command(line: str, indent: str) -> None:
    """Print a command, wrapped with backslashes so that it can be pasted into a shell."""
    can_wrap = line.startswith("tokenmill ") and " #" not in line
    parts = _COMMAND_PART.findall(line) if can_wrap else [line]
    print(*_wrap(parts, indent, indent + "    ", terminal_width() - len(" \\")), sep=" \\\n")


def _wrap(parts: Sequence[str], first: str, indent: str, width: int) -> list[str]:
    """Wrap parts into lines without splitting any.

    The first line begins with ``first``, and the other lines with ``indent``.
    """
    lines = [first + "".join(parts[:1])]
    for part in parts[1:]:
        if len(lines[-1]) + 1 + len(part) <= width:
            lines[-1] += f" {part}"
        else:
            lines.append(indent + part)
    return [line.rstrip() for line in lines]
