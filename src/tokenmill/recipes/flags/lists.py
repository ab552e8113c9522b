"""Parse flag values that list several inputs or functions, with commas and weights as in other tools."""

import json
import os
import re
import shlex
from dataclasses import replace
from pathlib import Path

from tokenmill.config import yaml_values
from tokenmill.config.user_functions import locate_function
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.typed import TypedFlag

_WEIGHT = r"\d*\.?\d+(?:e-?\d\d?)?"


def split_paths(flag: TypedFlag) -> tuple[list[str], list[float]]:
    """Return the paths and weights of a flag value such as ``a,b`` or ``a:0.8,b:0.2``.

    A value is split only if it is not an existing path and all its parts are, since file names and URLs may
    contain commas and colons.
    """
    paths: list[str] = []
    weights: list[float] = []
    for word in flag.read_words():
        # Each part becomes [path] or [path, weight].
        parts = [re.split(rf":(?={_WEIGHT}$)", part) for part in word.split(",")]
        if os.path.lexists(word) or not all(os.path.exists(part[0]) for part in parts):
            parts = [[word]]
        paths += [part[0] for part in parts]
        weights += [float(part[1]) for part in parts if part[1:]]
    return paths, weights


def describe_mixing(paths: list[str], weights: list[float]) -> str:
    """Return advice with the commands that pretrain on these documents in the given shares.

    Returns an empty string if the file names are not unique, or are not usable as source names.
    """
    names = [Path(path).name if os.path.isdir(path) else Path(path).stem for path in paths]
    if len(set(names)) < len(names) or not all(re.fullmatch(r"\w[\w-]*", name) for name in names):
        return ""
    shares = {name: weight / sum(weights) for name, weight in zip(names, weights, strict=True)}
    # The commands are pasted as a whole, so they must neither overwrite nor read what is already there.
    weights_file = _find_unused_path("weights", ".json")
    run_dir = _find_unused_path("runs/sources", "")
    return (
        "the recipe mixture-training mixes the sources in these shares, without cleaning the documents. "
        "These commands have none of your other options, so add those that apply:\n"
        f"    echo {shlex.quote(json.dumps({'weights': shares}))} > {weights_file}\n"
        f"    tokenmill run tokens --data {shlex.join(paths)} --set by_source=true "
        f"--validation-share 0.1 -o {run_dir}\n"
        f"    tokenmill run mixture-training --tokens {run_dir}:tokens.train "
        f"--heldout {run_dir}:tokens.heldout --weights {weights_file}"
    )


def _find_unused_path(stem: str, suffix: str) -> str:
    """Return a path that does not exist, such as ``weights.json`` or else ``weights-2.json``."""
    path = stem + suffix
    number = 1
    while os.path.lexists(path):
        number += 1
        path = f"{stem}-{number}{suffix}"
    return path


def list_filter_blocks(flag: TypedFlag) -> list[dict[str, str]]:
    """Return a block ``lambda`` for each function of ``--filter``."""
    return [{"kind": "lambda", **locate_function(item, flag.option)} for item in flag.read_items()]


def format_rewards(flag: TypedFlag, weights: TypedFlag | None) -> TypedFlag:
    """Convert the functions of ``--reward`` and their weights to a value for the key ``rewards``."""
    items: list[dict[str, object]] = [
        {"kind": "function", **locate_function(item, flag.option)} for item in flag.read_items()
    ]
    if weights:
        numbers = [item.strip("[]") for item in weights.read_items()]  # a list from Python has brackets
        if len(numbers) != len(items) or not all(re.fullmatch(f"-?{_WEIGHT}", number) for number in numbers):
            fix = f"{weights.option} {','.join(['1.0'] * len(items))}"
            raise ConfigError("each reward function needs one weight", where=f"{flag} {weights}", fix=fix)
        items = [item | {"weight": float(number)} for item, number in zip(items, numbers, strict=True)]
    return replace(flag, words=(yaml_values.format_value(items, str(flag)),))
