"""Expand ``~`` and variables in the arguments and options that take paths, and resolve run names.

Prompts, patterns and other texts are never expanded.
"""

import os
import re
from typing import Any

from tokenmill import storage
from tokenmill.executors.references.shell_paths import expand_local_path
from tokenmill.run_folder.files.paths import is_run

_RUNS_FOLDER = "runs"
_PATH_METAVAR = re.compile(r"\b(FILE|FOLDER|DIR|PATH|MODEL|RUN|SCENARIO)\b")
_PATH_PARAMETERS = {"run_dir", "recipe", "site", "hardware", "folder", "folders", "source", "shard", "name"}
"""Parameters that take a path although their metavar does not say so."""
_RUN_ARGUMENTS = {"run_dir", "folders", "model", "models", "shard", "paths", "first", "second"}
"""Arguments that take an existing run."""


def resolve_value(parameter: Any, text: str, *, finds_runs: bool = True) -> str:
    """Return a typer parameter's value with its paths expanded, and a run's name turned into its folder.

    Raises:
        InputError: a path has an unknown user or variable.
    """
    metavar = parameter.metavar or ""
    is_argument = parameter.param_type_name == "argument"
    where = (metavar or parameter.name.upper()) if is_argument else parameter.opts[0]
    if parameter.name == "tasks":
        return ",".join(expand_local_path(part, where) for part in text.split(","))
    if parameter.name == "overrides":
        return text  # only the recipe knows which values of --set are paths
    takes_path = parameter.name in _PATH_PARAMETERS or _PATH_METAVAR.search(metavar)
    if not takes_path:
        return text

    # A metavar such as [NAME=]MODEL allows a label before the path. The label includes its "=".
    label = ""
    allows_label = "=]" in metavar
    if allows_label and not text.startswith(("~", "$", "/")) and not os.path.lexists(text):
        label = text[: text.find("=") + 1]
    if "://" in label:  # the "=" is part of a URL
        return text

    path = expand_local_path(text.removeprefix(label), where)
    if parameter.name == "run_dir" or "--run-dir" in parameter.opts:
        path = storage.resolve_parents(path)
    takes_run = (parameter.name in _RUN_ARGUMENTS) if is_argument else (metavar == "RUN")
    return label + (find_run(path) if takes_run and finds_runs else path)


def find_default_runs() -> str:
    """Return the default for a command that names no run: the current folder if it is a run, or runs/."""
    return "." if is_run(".") else _RUNS_FOLDER


def find_run(name: str) -> str:
    """Return ``runs/NAME`` if a run of that name exists and ``name`` is not a path. Else return ``name``."""
    if not name or "/" in name or os.path.lexists(name):
        return name
    folder = f"{_RUNS_FOLDER}/{name}"
    return folder if os.path.isdir(folder) and is_run(folder) else name
