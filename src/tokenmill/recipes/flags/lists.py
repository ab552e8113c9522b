"""Lists with commas and weights, as other tools take them for inputs and rewards."""

import os
import re
import shlex
from dataclasses import replace

from tokenmill import config, storage
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.typed import TypedFlag

__all__: list[str] = []

_WEIGHT = r"\d*\.?\d+(?:e-?\d\d?)?"


def split_paths(flag: TypedFlag) -> tuple[list[str], list[float]]:
    """Return the paths and weights of ``a,b`` or ``a:0.8,b:0.2``.

    A word is only split if it is no path and all its parts are, since names and URLs may hold these signs.
    """
    paths: list[str] = []
    weights: list[float] = []
    for word in flag.read_words():
        parts = [re.split(rf":(?={_WEIGHT}$)", part) for part in word.split(",")]
        if os.path.lexists(word) or not all(os.path.exists(part[0]) for part in parts):
            parts = [[word]]
        paths += [part[0] for part in parts]
        weights += [float(part[1]) for part in parts if part[1:]]
    return paths, weights


def format_rewards(flag: TypedFlag, weights: TypedFlag | None) -> TypedFlag:
    """Return ``--reward`` with the value of the key ``rewards``."""
    for item in flag.read_items():
        _refuse_path(item, flag)
    functions = [re.sub(r"(\.py)?:", ".", item) for item in flag.read_items()]
    items: list[dict[str, object]] = [{"kind": "function", "function": function} for function in functions]
    if weights:
        numbers = [item.strip("[]") for item in weights.read_items()]  # a list from Python has brackets
        if len(numbers) != len(items) or not all(re.fullmatch(f"-?{_WEIGHT}", each) for each in numbers):
            fix = f"{weights.option} {','.join(['1.0'] * len(items))}"
            raise ConfigError("each reward function needs one number", where=f"{flag} {weights}", fix=fix)
        items = [item | {"weight": float(number)} for item, number in zip(items, numbers, strict=True)]
    return replace(flag, words=(config.format_value(items, str(flag)),))


def _refuse_path(item: str, flag: TypedFlag) -> None:
    """Answer a file's path with the module's name, by which the jobs import it."""
    path, _, function = item.partition(":")
    if "/" in path or (not function and path.endswith(".py") and os.path.isfile(path)):
        folder, file = os.path.split(storage.absolute(path))
        raise ConfigError(
            "a reward is named by its module and its function, and not by a path",
            where=str(flag),
            fix=f"export PYTHONPATH={shlex.quote(folder)}${{PYTHONPATH:+:$PYTHONPATH}} and then give "
            f"{flag.option} {file.removesuffix('.py')}:{function or 'FUNCTION'}",
        )
