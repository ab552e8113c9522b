"""Lists the jobs and the kernels that ``base/jit/signatures.txt`` must cover."""

import importlib
from collections.abc import Iterable, Iterator
from typing import Any

from tokenmill import recipes
from tokenmill.base.jit.dependencies import Description, digest_kernel
from tokenmill.base.jit.folders import PACKAGE
from tokenmill.run_folder.jobs.job import Job, Recipe

FIRST_RECIPES = ("web", "quality-classifier")
"""The order of the list is that of the default recipe; the other one trains the classifier that it needs."""


def list_data_jobs() -> Iterator[tuple[Recipe, Job]]:
    """Yield the jobs of all shipped recipes that work on documents or tokens."""
    for name in dict.fromkeys([*FIRST_RECIPES, *recipes.list_recipes()]):
        recipe = recipes.load_recipe(name, need_inputs=False)
        yield from ((recipe, job) for job in recipe.in_order() if job.kind.stage in ("data", "tokens"))


def list_uncalled(lines: Iterable[str]) -> list[str]:
    """Return the kernels that are in none of the lines, and that no other kernel calls."""
    kernels: dict[Any, str] = {}
    for path in PACKAGE.rglob("*.py"):
        if b"\n@compiled" in path.read_bytes():
            module = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
            values = vars(importlib.import_module(module.removesuffix(".__init__"))).values()
            functions = [value.py_func for value in values if callable(value) and hasattr(value, "py_func")]
            kernels |= {each: f"{each.__module__}.{each.__name__}" for each in functions}
    known: dict[Any, Description] = {}
    for function in kernels:
        digest_kernel(function, known)
    called = {used for each, found in known.items() for used in found.used if used is not each}
    listed = {line.partition("(")[0] for line in lines}
    return sorted({name for function, name in kernels.items() if function not in called} - listed)
