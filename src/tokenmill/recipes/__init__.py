"""From a recipe file to jobs."""

from tokenmill.executors.named_files import find
from tokenmill.recipes.loading import (
    check_packages,
    find_recipe,
    list_recipes,
    load_outline,
    load_recipe,
    load_site,
    recipe_of_run,
    recipe_of_values,
    replaced_mappings,
)

__all__ = [
    "check_packages",
    "find",
    "find_recipe",
    "list_recipes",
    "load_outline",
    "load_recipe",
    "load_site",
    "recipe_of_run",
    "recipe_of_values",
    "replaced_mappings",
]
