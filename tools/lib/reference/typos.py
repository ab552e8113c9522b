"""The shipped recipes and sites, and copies of them with one misspelt key."""

import re
from collections.abc import Iterator
from typing import Any

from tools.lib.program import ROOT

SHIPPED = {
    path.relative_to(ROOT).as_posix(): schema
    for schema, pattern in {"recipe": "configs/recipes/**/*.yaml", "site": "slurm/*.yaml"}.items()
    for path in sorted(ROOT.glob(pattern))
}
"""The name of each file's schema."""
_FREE_NAMES = re.compile(
    r"jobs|sections|.*\.runs(\.\w+)?|sweep\..*|.*\.prompts\.\d+\.\d+"
    r"|(.*\.)?(inputs|secrets|variables|models|formats|variants|columns|lines|mixture|flags|billing_weights)"
)
"""Mappings whose keys the user chooses. This does not come from the schema, since it is to test that."""


def misspell(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each dotted key with a copy of the values in which it is misspelt; other jobs are left out."""
    if isinstance(value, dict) and "." in value.get("kind", ""):
        return  # only the loader imports a class by its dotted name
    if re.fullmatch(r"options\.\d+\.set", path):
        return  # only the loader follows a dotted key to the entry of its job
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from ((name, [wrong]) for name, wrong in misspell(item, f"{path}.{index}"))
    for key, item in value.items() if isinstance(value, dict) else ():
        inner = f"{path}.{key}".removeprefix(".")
        others = {} if path == "jobs" else {name: each for name, each in value.items() if name != key}
        if not _FREE_NAMES.fullmatch(path) and "." not in str(key):
            yield inner, others | {f"{key}x": item}
        yield from ((name, others | {key: wrong}) for name, wrong in misspell(item, inner))
