"""Compare a pipeline with the ``executor.json`` that datatrove itself has written.

That file has each block's attributes, but neither its class nor its code. Only the attributes that are
arguments of a block and have plain values are compared, since the others may hold state or addresses.
"""

import inspect
from collections.abc import Sequence
from typing import Any


def describe_difference(pipeline: Sequence[Any], recorded: Sequence[Any]) -> str:
    """Describe the first difference from the recorded steps, or return "" if none is found."""
    if len(pipeline) != len(recorded):
        return f"it had {len(recorded)} steps"
    for step, attributes in zip(pipeline, recorded, strict=True):
        if not isinstance(attributes, dict) or not hasattr(step, "run"):  # a function, or documents
            continue
        block = type(step).__name__
        parameters = {name for owner in type(step).__mro__ for name in _list_parameters(owner)}
        options = {name: value for name, value in vars(step).items() if name in parameters}
        # Another release of datatrove adds or removes options, but rarely does both.
        has_lost_attributes = any(name not in vars(step) and name[0] != "_" for name in attributes)
        if has_lost_attributes and options.keys() - attributes.keys():
            return f"it had another block in place of {block}"
        for name, value in options.items():
            if name in attributes and _is_plain(value) and attributes[name] != value:
                return f"{block} had another value of {name}"
    return ""


def _list_parameters(owner: type) -> list[str]:
    initialize = vars(owner).get("__init__")
    return list(inspect.signature(initialize).parameters) if inspect.isfunction(initialize) else []


def _is_plain(value: object) -> bool:
    """Return whether JSON gives a value back unchanged. A list may have got its order from a set."""
    if isinstance(value, list):
        return len(value) <= 1 and all(map(_is_plain, value))
    return value is None or type(value) in (bool, int, float, str)
