"""Comparison of a reply's tool calls with the expected ones.

The rules are those of the Berkeley Function Calling Leaderboard (BFCL; Patil et al., ICML 2025): the same
number of calls in any order, each with the expected name and arguments. BFCL lists the accepted values of an
argument by hand. A conversation has one value, so here an argument is optional if it has its default value.

>>> find_mismatch([ToolCall("weather", {"city": "new york"})], [ToolCall("weather", {"city": "New York"})])
''
>>> find_mismatch([ToolCall("weather", {})], [])
'unexpected_call: weather'
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.tokens.chat.calls import Tools
from tokenmill.tokens.chat.messages import ToolCall

__all__: list[str] = []

_IGNORED_IN_STRINGS = str.maketrans("'", '"', " ,./-_*^")
"""As in BFCL, for which "April 1, 2024" is "april 1 2024"."""


def dump_calls(calls: Sequence[ToolCall]) -> str:
    """Return calls as a JSON list that does not depend on their order, their ids or the order of keys."""
    texts = (
        f'{{"name": {dump_value(call.name)}, "arguments": {dump_value(dict(call.arguments))}}}'
        for call in calls
    )
    return f"[{', '.join(sorted(texts))}]"


def load_calls(text: str) -> list[ToolCall]:
    """Return the calls of ``dump_calls``."""
    return [ToolCall.read(each) for each in json.loads(text)]


def dump_value(value: Any) -> str:
    """Return JSON with sorted keys; a lone surrogate, which a model can spell as an escape, stays one."""
    text = json.dumps(value, ensure_ascii=False, sort_keys=True, default=str)
    return text.encode(errors="backslashreplace").decode()


def find_mismatch(calls: Sequence[ToolCall], expected: Sequence[ToolCall], tools: Tools = ()) -> str:
    """Return the kind and place of the first difference; it is empty if the calls are right."""
    if calls and not expected:
        return f"unexpected_call: {calls[0].name}"
    if len(calls) != len(expected):
        return f"wrong_count: {len(calls)} for {len(expected)}" if calls else "no_call"
    schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in tools}
    left = list(calls)
    for wanted in expected:
        differences = {
            place: _compare_objects(call.arguments, wanted.arguments, schemas.get(wanted.name))
            for place, call in enumerate(left)
            if call.name == wanted.name
        }
        match = next((place for place, difference in differences.items() if not difference), None)
        if match is None:
            return next(iter(differences.values()), f"wrong_name: no call of {wanted.name}")
        del left[match]
    return ""


def _compare_objects(given: Mapping[str, Any], wanted: Mapping[str, Any], schema: Any) -> str:
    required = _read_keyword(schema, "required")
    for key in {**wanted, **given}:
        own = _read_keyword(_read_keyword(schema, "properties"), key)
        if key in given and key in wanted:
            if not _is_same(given[key], wanted[key], own):
                return f"wrong_value: {key}"
            continue
        is_required = isinstance(required, list) and key in required
        is_optional = isinstance(own, Mapping) and "default" in own and not is_required
        if not (is_optional and _is_same(given.get(key, wanted.get(key)), own["default"], own)):
            return f"unexpected_argument: {key}" if key in given else f"missing_argument: {key}"
    return ""


def _is_same(given: Any, wanted: Any, schema: Any) -> bool:
    if isinstance(given, str) and isinstance(wanted, str):
        return given.translate(_IGNORED_IN_STRINGS).lower() == wanted.translate(_IGNORED_IN_STRINGS).lower()
    if isinstance(given, Mapping) and isinstance(wanted, Mapping):
        return not _compare_objects(given, wanted, schema)
    if isinstance(given, list) and isinstance(wanted, list):
        items = _read_keyword(schema, "items")
        pairs = zip(given, wanted, strict=False)
        return len(given) == len(wanted) and all(_is_same(one, other, items) for one, other in pairs)
    if type(given) is float and type(wanted) is int and _read_keyword(schema, "type") == "integer":
        return False
    return bool(given == wanted) and isinstance(given, bool) == isinstance(wanted, bool)


def _read_keyword(schema: Any, name: str) -> Any:
    """Return a part of a JSON schema; None if it lacks the part, or is no object, as ``true`` is."""
    return schema.get(name) if isinstance(schema, Mapping) else None
