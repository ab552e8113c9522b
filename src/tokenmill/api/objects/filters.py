"""Store the filters that a script or notebook puts into the blocks of a recipe.

``api.running`` calls this module. A filter becomes a block ``lambda`` whose function is a module in the run
folder (see ``functions``), so that other processes and nodes can load it.
"""

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import recipes
from tokenmill.api.objects.functions import is_filter, save_function
from tokenmill.api.objects.store import ObjectStore
from tokenmill.config.yaml_values import Override, load_yaml
from tokenmill.executors.main_module import names_in_main
from tokenmill.recipes.custom_filter import list_filter_functions
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.short_keys import expand_overrides, preview_overrides

_KEYWORD = "filter"


def store_block_filters(value: Any, keys: Sequence[str], store: ObjectStore) -> Any:
    """Return the value of the recipe key ``keys``, with names in place of the filters in its blocks.

    A filter may be the ``function`` of a block, or an item of the list ``blocks``.
    """
    if isinstance(value, Mapping):
        return {key: store_block_filters(item, (*keys, str(key)), store) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [store_block_filters(item, (*keys, str(index)), store) for index, item in enumerate(value)]
    if not is_filter(value):
        return value
    if keys[-1] == "function" and {"blocks", "lambda"}.intersection(keys):
        return save_function(value, _KEYWORD, _KEYWORD, store)
    if list(keys[-2:-1]) == ["blocks"]:
        return {"kind": "lambda", "function": save_function(value, _KEYWORD, _KEYWORD, store)}
    return value


def store_main_filters(recipe: str, overrides: Sequence[Override], store: ObjectStore) -> list[Override]:
    """Store the filters that blocks name as ``__main__.NAME``, and return overrides with their new names."""
    values = load_yaml(recipes.find_recipe(recipe))
    if not any(names_in_main([values.mapping, [override.value for override in overrides]])):
        return []
    outline = RecipeOutline(preview_overrides(values, expand_overrides(values, overrides)))
    stored = []
    for job_name, job in outline.jobs.items():
        for index, name in list_filter_functions(job).items():
            module, _, attribute = name.replace(":", ".").partition(".")
            function = getattr(sys.modules["__main__"], attribute, None)
            if module == "__main__" and is_filter(function):
                key = f"jobs.{job_name}.config.blocks.{index}.function"
                stored.append(Override.from_value(key, save_function(function, _KEYWORD, attribute, store)))
    return stored
