"""Parse and validate a JSON request body as a dataclass, for the server and for batch files.

Numeric bounds are in the metadata of the dataclass's fields (see ``bounded``). A null counts as absent. An
unsupported option is rejected by name, unless its value would have no effect.

Sources: OpenAI's API reference, and the additional options of vLLM, llama.cpp and TGI.
"""

import contextlib
import dataclasses
import functools
import itertools
import math
import operator
import types
import typing
from collections.abc import Mapping
from typing import Any, TypeVar

from tokenmill.config import values
from tokenmill.errors import InputError

T = TypeVar("T")

NEUTRAL: Mapping[str, tuple[Any, ...]] = {
    **dict.fromkeys(("best_of", "length_penalty", "num_beams", "repeat_penalty", "typical_p"), (1,)),
    **dict.fromkeys(("min_p", "min_tokens", "top_a", "top_logprobs"), (0,)),
    **dict.fromkeys(("background", "early_stopping", "echo", "ignore_eos", "watermark"), (False,)),
    **dict.fromkeys(("include_stop_str_in_output", "return_token_ids", "use_beam_search"), (False,)),
    **dict.fromkeys(("bad_words", "context_management", "functions", "stop_token_ids", "tools"), ([],)),
    **dict.fromkeys(("function_call", "tool_choice"), ("none", "auto")),
    **dict.fromkeys(("adapter_id", "suffix"), ("",)),
    "add_special_tokens": (False,),
    "chat_template_kwargs": ({},),
    "modalities": (["text"],),
    "verbosity": ("medium",),
}
"""For each option, the values that have no effect.

A kind of request that does not support the option still accepts these values.
"""
_HAS_NO_EFFECT = {
    *("user", "metadata", "safety_identifier", "service_tier", "store", "prediction", "parallel_tool_calls"),
    *("prompt_cache_key", "prompt_cache_options", "prompt_cache_retention", "cache_prompt", "request_id"),
    *("skip_special_tokens", "spaces_between_special_tokens", "max_tool_calls", "client_metadata"),
}
"""Options that are accepted and ignored, whatever their value."""
_BOOLEAN_WORDS = dict.fromkeys(("true", "1", "yes", "on"), True) | dict.fromkeys(
    ("false", "0", "no", "off"), False
)
_BOUNDS = {"ge": (operator.ge, "at least"), "le": (operator.le, "at most")}


class UnsupportedOptionError(InputError):
    """A request has an option that would change the answer and is not supported."""


def bounded(default: T, low: float, high: float | None = None) -> T:
    """Declare a dataclass field for numbers from ``low`` to ``high``, inclusive.

    pydantic reads the same metadata when it builds a JSON schema.
    """
    return dataclasses.field(default=default, metadata={"ge": low} | ({} if high is None else {"le": high}))


def without_nulls(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a JSON object without the keys whose value is null."""
    return {name: value for name, value in body.items() if value is not None}


def check_neutral(name: str, value: Any) -> None:
    """Raise UnsupportedOptionError unless this value of an option has no effect."""
    if name not in _HAS_NO_EFFECT and value not in NEUTRAL.get(name, ()):
        raise UnsupportedOptionError(
            "tokenmill does not support this option",
            where=name[:100],
            got=f"{value!r:.100}",
            fix="omit it",
        )


def read_body(kind: type[T], body: Any, where: str = "") -> T:
    """Build the dataclass ``kind`` from a JSON object.

    ``where`` is the path of a nested object within the request. Unknown keys are ignored in nested objects,
    and checked with ``check_neutral`` at the top level.

    Raises:
        ConfigError: a value has the wrong type.
        InputError: a value is missing or out of range, or an option is not supported.
    """
    if not isinstance(body, Mapping):
        raise InputError("this value is not a JSON object", where=where or "body", got=f"{body!r:.100}")
    present = without_nulls(body)
    fields = _fields(typing.cast("type", kind))
    arguments = {}
    for name, value in present.items():
        if name in fields:
            field, hint = fields[name]
            arguments[name] = _read_value(field, hint, value, f"{where}.{name}".lstrip("."))
        elif not where:
            check_neutral(name, value)
    for name, (field, _) in fields.items():
        is_required = field.default is field.default_factory  # both are MISSING
        if is_required and name not in arguments:
            raise InputError("a required value is missing", where=f"{where}.{name}".lstrip("."))
    return kind(**arguments)


@functools.cache
def _fields(kind: type) -> dict[str, tuple[dataclasses.Field[Any], Any]]:
    """Return each field of a dataclass with its resolved type hint, by the field's name."""
    hints = typing.get_type_hints(kind)
    return {field.name: (field, hints[field.name]) for field in dataclasses.fields(kind)}


def _read_value(field: dataclasses.Field[Any], hint: Any, value: Any, where: str) -> Any:
    """Check one JSON value against its field's type and bounds, and return the converted value."""
    is_union = typing.get_origin(hint) in (typing.Union, types.UnionType)
    allowed_types: tuple[Any, ...] = typing.get_args(hint) if is_union else (hint,)
    if isinstance(value, list):
        if _list_type(value) in allowed_types:  # fast path: token ids are too many to check one by one
            return value
        item_types = (
            typing.get_args(member)[0] for member in allowed_types if typing.get_origin(member) is list
        )
        for item_type in item_types:
            if isinstance(item_type, type) and dataclasses.is_dataclass(item_type):
                return [read_body(item_type, item, f"{where}.{number}") for number, item in enumerate(value)]
    try:
        value = values.check_value(hint, _coerce(value, allowed_types), values.Place("body").at(where))
    except OverflowError as error:
        raise InputError("a number is too large", where=where) from error
    if isinstance(value, float) and not math.isfinite(value):
        raise InputError("a number is not finite", where=where, got=str(value))
    for key, bound in field.metadata.items():
        compare, relation = _BOUNDS[key]
        if not compare(value, bound):
            raise InputError(
                "a value is out of range", where=where, expected=f"{relation} {bound}", got=f"{value!r:.100}"
            )
    return value


def _coerce(value: Any, members: tuple[Any, ...]) -> Any:
    """Convert a number or boolean that came as another type, such as "0.7", "true" or 1.

    Shell scripts often send values in these forms. ``members`` are the types that the field allows.
    """
    if bool in members and isinstance(value, str | int) and str not in members:
        return _BOOLEAN_WORDS.get(str(value).lower(), value)
    if isinstance(value, str) and str not in members and {int, float} & {*members}:
        with contextlib.suppress(ValueError):
            value = int(value) if value.lstrip("-").isdigit() else float(value)
    return int(value) if int in members and isinstance(value, float) and value.is_integer() else value


def _list_type(items: list[Any], *, may_nest: bool = True) -> Any:
    """Return the type of a list, such as ``list[list[int]]``, or None unless its items share one type."""
    kinds: set[Any] = set(map(type, items))
    if kinds == {list} and may_nest:
        kinds = {_list_type([*itertools.chain.from_iterable(items)], may_nest=False)}
    return list.__class_getitem__(kinds.pop()) if len(kinds) == 1 else None
