"""Flatten nested configs into dotted keys, and find the keys in which two configs differ.

The API and the recipe loader use these helpers, for example to report which options of a run have changed.
"""

import dataclasses
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from tokenmill.config.values import plain


def flatten(
    value: Any, keys: tuple[Any, ...] = (), *, enters_list: Callable[[Sequence[Any]], bool] | None = None
) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield ``(keys, value)`` for each leaf of nested mappings, where ``keys`` is the path to the leaf.

    A list counts as one leaf, unless ``enters_list`` returns true for it. Its items then get their indices as
    keys.

    >>> dict(flatten({"a": {"b": [7]}})), dict(flatten({"a": {"b": [7]}}, enters_list=bool))
    ({('a', 'b'): [7]}, {('a', 'b', 0): 7})
    """
    if isinstance(value, list | tuple) and enters_list and enters_list(value):
        value = dict(enumerate(value))
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from flatten(item, (*keys, key), enters_list=enters_list)
    else:
        yield keys, value


def join_keys(keys: Iterable[object]) -> str:
    """Return keys as the dotted key that ``--set`` takes."""
    return ".".join(map(str, keys))


def find_differences(old: Any, new: Any, *keys: str, missing: Any = None) -> dict[str, tuple[Any, Any]]:
    """Return the old and the new value for each dotted key in which two configs differ.

    The configs are mappings or dataclasses. Values are compared as they are stored, in JSON: a tuple equals a
    list, and the key 1 equals the key "1". ``keys`` is a prefix for the returned keys. If one config lacks a
    key, ``missing`` is used as its value.

    >>> find_differences({"a": {"b": 1, "c": [2]}}, {"a": {"c": (2,)}}, "config")
    {'config.a.b': (1, None)}
    """
    before = _read_items(old)
    after = _read_items(new)
    if before is None or after is None:
        return {} if _as_stored(old) == _as_stored(new) else {join_keys(keys): (old, new)}
    differences: dict[str, tuple[Any, Any]] = {}
    for key in before | after:
        differences |= find_differences(
            before.get(key, missing), after.get(key, missing), *keys, key, missing=missing
        )
    return differences


def _read_items(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass or the items of a mapping, or None for any other value."""
    if dataclasses.is_dataclass(value):
        return {item.name: getattr(value, item.name) for item in dataclasses.fields(value)}
    return {str(key): item for key, item in value.items()} if isinstance(value, Mapping) else None


def _as_stored(value: Any) -> str:
    # Convert the keys to strings before sorting them, since 2 sorts before 10, but "2" after "10".
    return json.dumps(json.loads(json.dumps(plain(value))), sort_keys=True)
