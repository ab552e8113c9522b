"""Replace the Python objects among a call's arguments with the paths and names that a command takes.

``run``, ``evaluate``, ``export`` and ``load_model`` use these functions. Each one stores an object if
necessary, leaves a path as it is, and raises ConfigError for a value of any other type. ``keyword`` is the
name of the argument, which appears in errors and in the stored path.
"""

import os
from collections.abc import Mapping
from typing import Any

from tokenmill.api.arguments import path_text
from tokenmill.api.objects.functions import is_filter, is_function, save_function
from tokenmill.api.objects.models import is_model, is_tokenizer, save_model, save_tokenizer
from tokenmill.api.objects.store import TEMPORARY_PREFIX, ObjectStore
from tokenmill.api.objects.tables import (
    TABLE_KINDS,
    check_named_tables,
    describe_splits,
    describe_table,
    is_instance,
    is_table,
)
from tokenmill.config.yaml_values import name_type
from tokenmill.errors import ConfigError

_UNNAMED_TASK = "rows"
_DOCUMENT_INPUTS = ("documents", "crawl")


def is_text(value: object) -> bool:
    """Return whether a value is a string, a path or a ``Run``."""
    return isinstance(value, str | os.PathLike)


def has_stored_place(value: object) -> bool:
    """Return whether a value is a ``Model`` or a ``Run``, which know the exact name of their weights."""
    return hasattr(type(value), "stored_place")


def store_input(
    value: Any, keyword: str, store: ObjectStore, tokenizer: object = None, *, input_name: str = ""
) -> Any:
    """Store a recipe's input if it is an object, and return its path or paths.

    ``tokenizer`` is as in ``save_model``. ``input_name`` is the name of the input in the recipe.
    """
    is_documents = input_name in _DOCUMENT_INPUTS
    if is_table(value):
        return store.save(describe_table(value, keyword, keyword, is_documents=is_documents))
    if isinstance(value, Mapping):
        check_named_tables(value, keyword)
        return store.save(describe_splits(value, keyword, is_documents=is_documents))
    if isinstance(value, list | tuple):
        return [
            store_input(item, f"{keyword}_{number}", store, tokenizer, input_name=input_name)
            for number, item in enumerate(value, 1)
        ]
    if is_model(value) or has_stored_place(value):
        return store_model(value, keyword, store, tokenizer)
    if is_tokenizer(value):
        return save_tokenizer(value, keyword, store)
    if value is None or is_text(value) or isinstance(value, int):  # a folder may be called 2024
        return value
    raise _refuse(value, keyword, f"a path, {TABLE_KINDS}, or a model or tokenizer of transformers")


def store_model(model: Any, keyword: str, store: ObjectStore, tokenizer: object = None) -> str:
    """Store a model if it is an object, and return the name by which a command finds it.

    ``tokenizer`` is as in ``save_model``.
    """
    if is_model(model):
        return save_model(model, tokenizer, keyword, store)
    if has_stored_place(model):
        location = path_text(model.stored_place(), keyword)
        if store.run_url and f"/{TEMPORARY_PREFIX}" in location:
            raise ConfigError(
                "the model was loaded from a Python object, whose files are only temporary",
                where=keyword,
                fix="pass the transformers model itself, which is then stored in the run",
            )
        return location
    if is_text(model):
        return path_text(model, keyword)
    expected = "a path or name, a Run, the result of load_model, or a model of transformers or PEFT"
    raise ConfigError("the argument is not a model", where=keyword, expected=expected, got=name_type(model))


def store_tokenizer(tokenizer: Any, store: ObjectStore) -> str:
    """Store a tokenizer if it is an object, and return its path. Empty if none is given."""
    if is_tokenizer(tokenizer):
        return save_tokenizer(tokenizer, "tokenizer", store)
    if tokenizer is None or is_text(tokenizer):
        return os.fspath(tokenizer or "")
    raise _refuse(tokenizer, "tokenizer", "a path, or a tokenizer of transformers")


def name_tasks(value: Any) -> list[tuple[str, Any]]:
    """Return a (name, task) pair for each task. Only tables get a name, not benchmarks or paths."""
    if isinstance(value, Mapping):
        check_named_tables(value, "tasks")
        return list(value.items())
    tasks = value if isinstance(value, list | tuple) and not is_table(value) else [value]
    num_tables = sum(map(is_table, tasks))
    named = []
    for number, task in enumerate(tasks, 1):
        if is_table(task):
            named.append((_UNNAMED_TASK if num_tables == 1 else f"{_UNNAMED_TASK}_{number}", task))
        elif is_text(task):
            named.append(("", os.fspath(task)))
        else:
            raise _refuse(task, "tasks", f"a benchmark's name, a path, {TABLE_KINDS}")
    return named


def store_tasks(value: Any, store: ObjectStore) -> list[str]:
    """Store the tasks that are tables, and return the name or path of every task.

    The keys of a mapping become the names of its tables.
    """
    named = name_tasks(value)
    if any(name for name, _ in named):
        _refuse_comma(store, "tasks")
    return [store.save(describe_table(task, f"tasks_{name}", name)) if name else task for name, task in named]


def store_functions(value: Any, keyword: str, store: ObjectStore) -> Any:
    """Store a reward, judge or filter, or a list of them, and return the names by which jobs load them."""
    if not isinstance(value, list | tuple):
        return _store_function(value, keyword, keyword, store)
    return [
        _store_function(item, keyword, f"{keyword}_{number}", store) for number, item in enumerate(value, 1)
    ]


def _store_function(value: Any, keyword: str, fallback_name: str, store: ObjectStore) -> Any:
    if is_text(value):
        return value
    is_accepted = is_filter(value) if keyword == "filter" else is_function(value)
    if is_accepted and not is_model(value):
        if keyword != "judge":
            _refuse_comma(store, keyword)
        return save_function(value, keyword, fallback_name, store)
    raise _refuse(value, keyword, "a function, or its name such as mine.py:score")


def _refuse_comma(store: ObjectStore, keyword: str) -> None:
    """Refuse a run folder with a comma, since stored paths go into a comma-separated list."""
    if "," in store.run_url:
        raise ConfigError(
            f"the run folder's path contains a comma, but commas separate the values of {keyword}",
            where=store.run_url,
            fix="choose a run folder without a comma in its path",
        )


def _refuse(value: object, keyword: str, expected: str) -> ConfigError:
    fix = ""
    if is_instance(value, "datasets", "IterableDataset"):
        fix = "take a finite part of it: list(dataset.take(10_000))"
    elif is_instance(value, "pandas", "Series"):
        fix = "pass series.to_frame()"
    elif hasattr(type(value), "to_arrow"):
        fix = "pass the result of its method to_arrow()"
    return ConfigError(
        "this argument does not accept an object of this type",
        where=keyword,
        expected=expected,
        got=name_type(value),
        fix=fix,
    )
