"""Find the candidates for shell completion of a ``tokenmill`` command line.

``cli.completion`` calls ``complete`` at every press of Tab. To stay fast, this module reads only local files,
and imports neither the commands nor the user's code.

>>> [word.text for word in complete(["run", "own-model", "--set", "jobs.train.resources.gpus"])][0]
'jobs.train.resources.gpus='
"""

import json
import os
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tokenmill import recipes, storage
from tokenmill.api.saved_command import read_recipe_values
from tokenmill.cli.editing.keys import DescribedKey, list_recipe_keys
from tokenmill.cli.editing.schemas import load_schema
from tokenmill.cli.editing.shells import CompletedWord
from tokenmill.config import yaml_values
from tokenmill.config.values import Place
from tokenmill.errors import TokenmillError
from tokenmill.executors.references.named_files import named_files
from tokenmill.recipes.flags.declared import list_flags, name_input_flags
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.short_keys import find_model_input, preview_overrides
from tokenmill.recipes.flags.standard import ALL_OPTIONS
from tokenmill.run_folder.reading import read_run
from tokenmill.storage.names import RUN_JSON

COMMANDS_FILE = Path(__file__).with_name("commands.json")
"""JSON file with the arguments and options of each command, and the values that each one accepts.

The values are a list of words, or the name of a source of candidates such as ``run``. A flag that takes no
value has null.
"""
_FOLDERS = {
    "recipe": "configs/recipes",
    "site": "slurm",
    "hardware": "configs/hardware",
    "scenario": "configs/simulation",
}
"""The folder of named files for each source of candidates."""
_HAS_SHORT_KEY = re.compile(r"benchmarks\.\w+$|jobs\.[^.]+\.(config|resources|sharding|tolerance)\.")
"""Matches the full keys that ``--set`` may also accept by their last part alone."""


@dataclass(kw_only=True)
class _Line:
    """The words before the cursor, parsed."""

    command: str = ""
    """The command with its subcommand, if any, as a key of ``COMMANDS_FILE``. Empty before the first one."""
    arguments: list[str] = field(default_factory=list)
    """The positional arguments so far."""
    overrides: list[str] = field(default_factory=list)
    """The ``KEY=VALUE`` of each ``--set`` so far."""
    option: str = ""
    """The option that is still waiting for its value, or an empty string."""


def complete(words: Sequence[str]) -> list[CompletedWord]:
    """Return the sorted completions of the last word. ``words`` is the command line after ``tokenmill``."""
    *earlier_words, typed = words
    commands = json.loads(COMMANDS_FILE.read_bytes())
    line = _parse(earlier_words, commands)
    options = commands[line.command]["options"]
    recipe_flags = _find_recipe_flags(line) if line.arguments else {}
    if recipe_flags:
        # Add the recipe's flags to `commands`, and parse again now that it is known which take a value.
        for flag, source in recipe_flags.items():
            options.setdefault(flag, source)
        line = _parse(earlier_words, commands)

    follows_redirection = earlier_words and re.fullmatch(r"[\d&]?[<>]+", earlier_words[-1])  # > or 2>>
    if follows_redirection:
        candidates = _find_paths(typed)
    elif line.option:  # --option VALUE
        candidates = _find_values(options[line.option], typed, line)
    elif typed.startswith("--") and "=" in typed:  # --option=VALUE
        option, _, value = typed.partition("=")
        candidates = _add_prefix(f"{option}=", _find_values(options.get(option) or [], value, line))
    elif typed.startswith("-"):
        candidates = _as_finished_words(options)
    else:
        candidates = _find_arguments(commands, typed, line)
    return sorted({word for word in candidates if word.text.startswith(typed)}, key=lambda word: word.text)


def _parse(words: Sequence[str], commands: dict[str, Any]) -> _Line:
    """Sort the words before the cursor into the command, its arguments and its ``--set`` overrides."""
    line = _Line()
    for word in words:
        if line.option == "--set" or word.startswith("--set="):
            line.overrides.append(word.removeprefix("--set="))
        subcommand = f"{line.command} {word}".strip()
        if line.option:  # this word is the option's value
            line.option = ""
        elif word.startswith("-"):
            takes_value = commands[line.command]["options"].get(word) is not None
            line.option = word if takes_value else ""
        elif not line.arguments and subcommand in commands:
            line.command = subcommand
        else:
            line.arguments.append(word)
    return line


def _find_arguments(commands: dict[str, Any], typed: str, line: _Line) -> list[CompletedWord]:
    """Return the subcommands and the values of the next positional argument.

    If the command has neither left, return its options.
    """
    command = commands[line.command]
    remaining_sources = command["arguments"][len(line.arguments) :]
    if command["repeats"] and not remaining_sources:  # the last argument may be given several times
        remaining_sources = command["arguments"][-1:]

    candidates: list[CompletedWord] = []
    if not line.arguments:
        candidates += _as_finished_words(_list_subcommands(commands, line.command))
        if line.command == "fields":
            candidates += _find_values("recipe", typed, line)
    if remaining_sources:
        return candidates + _find_values(remaining_sources[0], typed, line)
    return candidates or _as_finished_words(command["options"])


def _list_subcommands(commands: dict[str, Any], command: str) -> list[str]:
    """Return the direct subcommands of ``command``, or the top-level commands if it is empty."""
    splits = [full_name.rpartition(" ") for full_name in commands if full_name]
    return [name for parent, _, name in splits if parent == command]


def _find_values(source: str | list[str], typed: str, line: _Line) -> list[CompletedWord]:
    """Return the candidates for an argument or option, given its ``source`` in ``COMMANDS_FILE``."""
    if isinstance(source, list):
        return _as_finished_words(source)
    if source in _FOLDERS:
        names = [name for name in named_files(_FOLDERS[source]) if name.startswith(typed)]
        # Offer folders only if no name matches. Otherwise a folder "web-pages" would keep "web" from being
        # completed.
        endings = (".yaml", ".yml") if names else (".yaml", ".yml", "/")
        paths = [path for path in _find_paths(typed) if path.text.endswith(endings)]
        return _as_finished_words(names) + paths
    if source == "run":
        return _find_runs(typed)
    if source == "path":
        # If no path matches, the word may be NAME=PATH. Without an "=", the label is empty.
        label = typed[: typed.find("=") + 1]
        return _find_paths(typed) or _add_prefix(label, _find_paths(typed[len(label) :]))
    try:
        return _as_finished_words(_find_jobs(line)) if source == "job" else _find_overrides(typed, line)
    except (TokenmillError, OSError):  # the command itself will say what is wrong with the recipe or the run
        return []


def _find_paths(typed: str) -> list[CompletedWord]:
    """Return the files and folders that start with ``typed``. Hidden ones need a typed dot."""
    folder = typed[: typed.rfind("/") + 1]
    name_prefix = typed[len(folder) :]
    try:
        with os.scandir(_expand_path(folder) or ".") as entries:
            matches = [entry for entry in entries if entry.name.startswith(name_prefix)]
            if not name_prefix:
                matches = [entry for entry in matches if not entry.name.startswith(".")]
            names = [f"{entry.name}/" if entry.is_dir() else entry.name for entry in matches]
    except OSError:  # the folder does not exist or is not readable
        return []
    return [CompletedWord(folder + name, is_whole=not name.endswith("/")) for name in names]


def _find_runs(typed: str) -> list[CompletedWord]:
    """Return the run folders that start with ``typed``, and other folders, which may contain runs.

    If nothing is typed and ``runs/`` has candidates, those replace the other folders.
    """
    folders = [path.text for path in _find_paths(typed) if not path.is_whole]
    runs = [folder for folder in folders if os.path.isfile(_expand_path(f"{folder}{RUN_JSON}"))]
    run_words = _as_finished_words(run.removesuffix("/") for run in runs)
    in_runs_folder = [] if typed else _find_runs("runs/")
    if in_runs_folder:
        return run_words + in_runs_folder
    return run_words + [CompletedWord(folder, is_whole=False) for folder in folders if folder not in runs]


def _find_jobs(line: _Line) -> list[str]:
    """Return the job names of the recipe (for ``tokenmill fields``) or of the run on the command line."""
    if line.command == "fields":
        return list(map(str, _read_recipe(line).get("jobs") or ()))
    run = _first_argument(line)
    return [job["name"] for job in read_run(run)["jobs"]] if run else []


def _read_recipe(line: _Line) -> dict[str, Any]:
    """Return the values of the recipe that the command line refers to, with its ``--set`` applied."""
    if line.command == "evaluate":  # this command builds its own recipe from a `benchmarks` section
        return {"benchmarks": {}}
    has_own_recipe = line.command in ("doctor", "serve")  # these run the shipped recipe of the same name
    name = line.command if has_own_recipe else _first_argument(line)
    if not name or line.command == "sync":
        return {}
    if line.command == "resume":
        values = read_recipe_values(name)
    else:
        values = yaml_values.load_yaml(recipes.find_recipe(name))
    return preview_overrides(values, line.overrides).mapping


def _find_recipe_flags(line: _Line) -> dict[str, Any]:
    """Return the flags that the recipe adds to the command, in the format of ``COMMANDS_FILE``."""
    if line.command not in ("run", "plan", "resume"):
        return {}
    try:
        outline = RecipeOutline(yaml_values.Values(_read_recipe(line), Place("")))
        flags: dict[str, Any] = {flag: [] for flag in list_flags(outline)}
    except (TokenmillError, OSError):  # the command itself will say what is wrong
        return {}
    # The source [] is a value without candidates, and None is a flag that takes no value.
    for flag in flags:
        name = flag[2:]  # without the dashes
        if name in ALL_OPTIONS and not ALL_OPTIONS[name].metavar:
            flags[flag] = None
    input_flags = {f"--{name}": "path" for name in name_input_flags(outline)}
    return flags | input_flags | {"--job": list(outline.jobs)}


def _find_overrides(typed: str, line: _Line) -> list[CompletedWord]:
    """Return the candidates for ``--set KEY=VALUE``.

    Before the ``=``, keys are completed up to their next dot. After it, the candidates are the key's allowed
    values, or file paths.
    """
    keys = {key.name: key for key in list_recipe_keys(load_schema("recipe"), _read_recipe(line))}
    if line.command == "sync":
        keys = {name: key for name, key in keys.items() if name.startswith("tracking.")}
    keys |= _find_aliases(keys)
    typed_key, equals, typed_value = typed.partition("=")
    # If no full key matches, try the short forms that `--set` accepts.
    if not any(f"{name}=".startswith(typed_key + equals) for name in keys):
        keys = _find_job_keys(keys, typed_key) if "." in typed_key else _find_short_keys(keys)
    if not equals:
        return _complete_key(typed, keys)
    # Offer paths for an unknown key, or for a string without fixed choices.
    key = keys.get(typed_key)
    if key is None or (not key.choices and "string" in key.type):
        return _add_prefix(f"{typed_key}=", _find_paths(typed_value))
    return _add_prefix(f"{typed_key}=", _as_finished_words(key.choices))


def _complete_key(typed: str, keys: dict[str, DescribedKey]) -> list[CompletedWord]:
    """Complete a partly typed key up to its next dot, or up to the ``=`` if no dot follows."""
    section_names = {name.rpartition(".")[0] for name in keys}
    candidates = []
    for name in keys.keys() - section_names:
        if name.startswith(typed):
            next_part, dot, _ = f"{name}="[len(typed) :].partition(".")
            candidates.append(CompletedWord(typed + next_part + dot, is_whole=False))
    return candidates


def _find_aliases(keys: dict[str, DescribedKey]) -> dict[str, DescribedKey]:
    """Return the aliases ``inputs.model`` and ``budget.minutes``, where the recipe has their targets."""
    inputs = [name.removeprefix("inputs.") for name in keys if name.startswith("inputs.")]
    target_by_alias = {
        "inputs.model": f"inputs.{find_model_input(inputs)}",
        "budget.minutes": "jobs.size.config.minutes",
    }
    return {alias: keys[target] for alias, target in target_by_alias.items() if target in keys}


def _find_short_keys(keys: dict[str, DescribedKey]) -> dict[str, DescribedKey]:
    """Return the keys that ``--set`` accepts by their last part alone, indexed by that short name."""
    key_by_path = {tuple(name.split(".")): key for name, key in keys.items() if _HAS_SHORT_KEY.match(name)}
    key_by_last_part = {path[-1]: key for path, key in key_by_path.items()}

    # A short name must be unique, among both the keys and the sections that contain them.
    path_prefixes = {path[: end + 1] for path in key_by_path for end in range(len(path))}
    num_uses = Counter(prefix[-1] for prefix in path_prefixes)
    # `learning_rate` is also an alias of `peak_learning_rate`.
    num_uses["learning_rate"] += num_uses["peak_learning_rate"]
    if "peak_learning_rate" in key_by_last_part:
        key_by_last_part["learning_rate"] = key_by_last_part["peak_learning_rate"]
    unique_keys = {name: key for name, key in key_by_last_part.items() if num_uses[name] == 1}

    # The names of inputs and of the budget's options need not be unique. They take precedence.
    input_and_budget_keys = {
        name.split(".")[1]: key for name, key in keys.items() if name.startswith(("inputs.", "budget."))
    }
    return unique_keys | input_and_budget_keys


def _find_job_keys(keys: dict[str, DescribedKey], typed: str) -> dict[str, DescribedKey]:
    """Return the keys of the job named at the start of ``typed``, as JOB.OPTION and JOB.SECTION.OPTION."""
    job = typed.partition(".")[0]
    job_keys = {name: key for name, key in keys.items() if name.startswith(f"jobs.{job}.")}
    short_keys = {f"{job}.{name}": key for name, key in _find_short_keys(job_keys).items()}
    short_keys.pop(f"{job}.gpus", None)  # --set refuses JOB.gpus for a gang, where it is easy to misread
    return short_keys | {name.removeprefix("jobs."): key for name, key in job_keys.items()}


def _first_argument(line: _Line) -> str:
    """Return the recipe or run folder that the command line names.

    Returns an empty string if there is none yet, or if it is remote.
    """
    return _expand_path(line.arguments[0]) if line.arguments and storage.is_local(line.arguments[0]) else ""


def _expand_path(path: str) -> str:
    return os.path.expanduser(os.path.expandvars(path))


def _as_finished_words(texts: Iterable[str]) -> list[CompletedWord]:
    """Wrap the texts as finished words, after which the shell adds a space."""
    return [CompletedWord(text) for text in texts]


def _add_prefix(prefix: str, words: Iterable[CompletedWord]) -> list[CompletedWord]:
    return [CompletedWord(prefix + word.text, word.is_whole) for word in words]
