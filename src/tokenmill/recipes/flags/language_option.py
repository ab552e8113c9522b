"""Refuse ``--language`` in a recipe that lacks this option, and name the recipes that have it."""

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.config import values, yaml_values
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.references.named_files import named_files
from tokenmill.recipes.overrides import LANGUAGE_KEY


def refuse_missing_language_option(
    recipe: object, path: values.Path, matches: Sequence[values.Path], override: Override
) -> None:
    """Raise ConfigError if the short key ``language`` would give language codes to the block ``language``.

    Args:
        recipe: the recipe's name.
        path: the short key.
        matches: the full keys that the short key matches.
        override: the override with that short key.
    """
    matches_block = any(full[-2:] == ("blocks", *LANGUAGE_KEY) for full in matches)
    # A mapping is a valid value for the block.
    if path != LANGUAGE_KEY or not matches_block or override.value_text.startswith("{"):
        return
    raise ConfigError(
        f"the recipe {recipe} has no option --language",
        fix=f"use a recipe that takes --language: {', '.join(_list_recipes_with_language())}",
    )


def _list_recipes_with_language() -> list[str]:
    """Return the names of the recipes that take ``--language``."""
    names = []
    for name, file in named_files("configs/recipes").items():
        with contextlib.suppress(TokenmillError):  # a user's broken file must not hide the other recipes
            if _takes_language(yaml_values.load_yaml(file).mapping):
                names.append(name)
    return names


def _takes_language(recipe: Mapping[str, Any]) -> bool:
    """Return whether a recipe file has the top-level option ``language``, or declares a flag of that name."""
    [name] = LANGUAGE_KEY
    options = recipe.get("options")
    declared = options if isinstance(options, list | tuple) else ()
    return name in recipe or any(isinstance(item, Mapping) and item.get("name") == name for item in declared)
