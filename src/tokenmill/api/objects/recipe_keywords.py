"""Store the Python objects among the keywords and overrides of ``tokenmill.run`` and ``plan``.

``api.running`` calls this module. The recipe's inputs determine which keywords may be tables or models.
``tasks``, ``eval_data``, ``reward``, ``judge`` and ``filter`` take objects too.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill import recipes
from tokenmill.api.objects.arguments import (
    has_stored_place,
    is_text,
    store_functions,
    store_input,
    store_tasks,
)
from tokenmill.api.objects.filters import store_block_filters
from tokenmill.api.objects.functions import is_filter
from tokenmill.api.objects.models import is_model, is_tokenizer
from tokenmill.api.objects.store import ObjectStore
from tokenmill.config.yaml_values import load_yaml
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.declared import name_input_flags, read_options
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.standard import find_standard_name


def store_keywords(recipe: str, options: Mapping[str, Any], store: ObjectStore) -> dict[str, Any]:
    """Return the options with their tables, models and functions replaced by stored paths.

    Other keywords keep their values, since a list of dicts may also be the value of a job's option.
    """
    stored = dict(options)
    object_names = [name for name, value in options.items() if not _is_plain(value)]
    if not object_names:
        return stored
    # The recipe says which flag each keyword means, and which flags are inputs or options of its own.
    values = load_yaml(recipes.find_recipe(recipe))
    input_flags = name_input_flags(RecipeOutline(values))
    declared_flags = {name for name, option in read_options(values).items() if option}
    flags = {name: _name_flag(name, {*input_flags, *declared_flags}) for name in object_names}
    has_model = any(flag == "model" and is_model(options[name]) for name, flag in flags.items())
    if has_model and is_tokenizer(options.get("tokenizer")):  # the tokenizer goes into the model's folder
        del stored["tokenizer"]
    for name, flag in flags.items():
        keyword = flag.replace("-", "_")
        is_recipe_option = flag in declared_flags and flag not in input_flags
        if name not in stored or is_recipe_option:
            continue
        if flag == "eval-data":
            _refuse_training_split(options[name], name)
        if flag in input_flags or flag == "eval-data":
            model_tokenizer = options.get("tokenizer") if flag == "model" else None
            stored[name] = store_input(
                options[name], keyword, store, model_tokenizer, input_name=input_flags.get(flag, "")
            )
        elif flag == "tasks":
            stored[name] = store_tasks(options[name], store)
        elif flag in ("reward", "judge") or (flag == "filter" and _has_filter(options[name])):
            stored[name] = store_functions(options[name], keyword, store)
    return stored


def store_overrides(overrides: Any, store: ObjectStore) -> Any:
    """Return overrides with paths in place of the objects under keys such as ``inputs.documents``.

    Filters among the blocks of a job are stored too.
    """
    if not isinstance(overrides, Mapping):
        return overrides
    stored = dict(overrides)
    for key, value in overrides.items():
        section, _, name = str(key).partition(".")
        # A generator or a set is left as it is, since it already means a list of input paths here.
        is_collection = hasattr(value, "__next__") or isinstance(value, set | frozenset)
        if section == "inputs" and name and not (is_collection or _is_plain(value)):
            stored[key] = store_input(value, name, store, input_name=name)
        elif section != "inputs":
            stored[key] = store_block_filters(value, str(key).removesuffix("+").split("."), store)
    return stored


def _has_filter(value: object) -> bool:
    """Return whether a keyword has a filter. Other values may be for a job's own option ``filter``."""
    return any(map(is_filter, value if isinstance(value, list | tuple) else [value]))


def _is_plain(value: object) -> bool:
    """Return whether a value, or every item of a list, is a string, a path, a number or None.

    A ``Run`` or a ``Model`` does not count as a path here.
    """
    items = value if isinstance(value, list | tuple) else [value]
    if any(map(has_stored_place, items)):
        return False
    return all(item is None or is_text(item) or isinstance(item, int | float) for item in items)


def _name_flag(keyword: str, own_flags: set[str]) -> str:
    """Return the name of the flag for a keyword, such as ``data`` for TRL's ``dataset_name``."""
    flag = keyword.replace("_", "-")
    return flag if flag in own_flags else find_standard_name(flag) or flag


def _refuse_training_split(value: object, keyword: str) -> None:
    if isinstance(value, Mapping) and "train" in value:
        raise ConfigError(
            "the validation rows include a training split",
            where=keyword,
            got=f"the splits {', '.join(map(str, value)):.200}",
            fix=f'pass one split, such as {keyword}=dataset["validation"]',
        )
