"""Parse the tool calls in a reply, and compare them with the expected calls.

The rules are those of the Berkeley Function Calling Leaderboard (BFCL; Patil et al., ICML 2025): the same
number of calls in any order, each with the expected name and arguments. BFCL lists the accepted values of an
argument by hand, but a conversation gives only one value. So here an argument is optional if its value is the
default in the tool's schema. BFCL also ignores signs, decimal points and operators in strings, which count
here.

>>> find_mismatch([ToolCall("weather", {"city": "new york"})], [ToolCall("weather", {"city": "New York"})])
''
>>> find_mismatch([ToolCall("weather", {})], [])
'unexpected_call: weather'
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.tokens.chat.calls import Tools
from tokenmill.tokens.chat.dialect import PROBE_TOOLS
from tokenmill.tokens.chat.formats import CALL_REGIONS, ReplyFormat
from tokenmill.tokens.chat.messages import ChatError, Message, ToolCall
from tokenmill.tokens.chat.openai_form import check_calls_are_read
from tokenmill.tokens.chat.parsing import Reply, ReplyParser, final_answer, reply_format
from tokenmill.tokens.tokenizer import Tokenizer

_THOUSANDS_COMMA = re.compile(r"(?<=\d),(?=\d{3}(?!\d))")
_WORD_PUNCTUATION = re.compile(r"(?<=[^\W\d])\.(?!\d)|(?<=[^\W\d]{2})-(?=[^\W\d]{2})|[,_]")
"""Matches a period after a letter, a hyphen between words, a comma or an underscore."""
_NEEDLESS_SPACE = re.compile(r"(?<!\d) | (?!\d)")
"""Matches a space, unless it separates two numbers."""
_ANY_MARKUP = ReplyFormat(
    tuple(region for regions in CALL_REGIONS.values() for region in regions), lambda _: ""
)
"""A reply format that recognizes the tool call markup of every known model family."""


def check_markup(tokenizer: Tokenizer) -> None:
    """Raise ``ChatError`` if the model's tool calls cannot be parsed, since all would count as wrong."""
    check_calls_are_read(tokenizer, "score only the text of the answers: --judge reply")


def parse_local(tokenizer: Tokenizer, text: str, tools: Tools = ()) -> Reply:
    """Parse a local model's reply into text and tool calls, as tokenmill's server would."""
    return _parse(reply_format(tokenizer, has_tools=True), text, tools)


def parse_served(text: str, calls: Sequence[Any], tools: Tools) -> Reply:
    """Build a parsed reply from the text and the ``tool_calls`` of an endpoint's message.

    Tool call markup that is left in the text is a call that no client would receive, and is marked as a
    problem. It counts as a call only in a row without tools, for which servers parse nothing.
    """
    try:
        message = Message("assistant", final_answer(text), tool_calls=tuple(map(ToolCall.read, calls)))
    except ChatError:
        return Reply(Message("assistant", text), ("malformed_call",))
    in_text = _parse(_ANY_MARKUP, message.content, tools)
    if not tools and not calls:
        return in_text
    return Reply(message, ("call_in_text",) if in_text.message.tool_calls else in_text.problems)


def _parse(form: ReplyFormat, text: str, tools: Tools) -> Reply:
    # The parser reads calls only if it has tools, which a row may describe in its system prompt instead.
    parser = ReplyParser(form, tools=tools or PROBE_TOOLS)
    parser.add(text)
    parser.finish()
    return parser.reply


def dump_calls(calls: Sequence[ToolCall]) -> str:
    """Return calls as a JSON list that does not depend on their order, their ids or the order of keys."""
    texts = (
        f'{{"name": {dump_value(call.name)}, "arguments": {dump_value(dict(call.arguments))}}}'
        for call in calls
    )
    return f"[{', '.join(sorted(texts))}]"


def load_calls(text: str) -> list[ToolCall]:
    """Parse the output of ``dump_calls``."""
    return [ToolCall.read(call) for call in json.loads(text)]


def dump_value(value: Any) -> str:
    """Serialize a value as JSON with sorted keys. A lone surrogate from the model stays escaped."""
    text = json.dumps(value, ensure_ascii=False, sort_keys=True, default=str)
    return text.encode(errors="backslashreplace").decode()


def find_mismatch(calls: Sequence[ToolCall], expected: Sequence[ToolCall], tools: Tools = ()) -> str:
    """Describe the first difference between ``calls`` and ``expected``, or return an empty string."""
    if calls and not expected:
        return f"unexpected_call: {calls[0].name}"
    if len(calls) != len(expected):
        return f"wrong_count: {len(calls)} for {len(expected)}" if calls else "no_call"
    schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in tools}
    unmatched = list(calls)
    for wanted in expected:
        differences = {
            index: _compare_objects(call.arguments, wanted.arguments, schemas.get(wanted.name))
            for index, call in enumerate(unmatched)
            if call.name == wanted.name
        }
        match = next((index for index, difference in differences.items() if not difference), None)
        # Without a match, report how the first call of the same name differs.
        if match is None:
            return next(iter(differences.values()), f"wrong_name: no call of {wanted.name}")
        del unmatched[match]
    return ""


def _compare_objects(given: Mapping[str, Any], wanted: Mapping[str, Any], schema: Any) -> str:
    """Describe the first difference between two sets of arguments, or return an empty string."""
    required = _read_keyword(schema, "required")
    for key in {**wanted, **given}:
        key_schema = _read_keyword(_read_keyword(schema, "properties"), key)
        if key in given and key in wanted:
            if not _is_same(given[key], wanted[key], key_schema):
                return f"wrong_value: {key}"
            continue
        # Only one side has this argument. That is accepted if it is optional and has its default value.
        is_required = isinstance(required, list) and key in required
        is_optional = isinstance(key_schema, Mapping) and "default" in key_schema and not is_required
        if not (is_optional and _is_same(given.get(key, wanted.get(key)), key_schema["default"], key_schema)):
            return f"unexpected_argument: {key}" if key in given else f"missing_argument: {key}"
    return ""


def _is_same(given: Any, wanted: Any, schema: Any) -> bool:
    """Return whether an argument's value matches the expected value."""
    if isinstance(given, str) and isinstance(wanted, str):
        return _normalize(given) == _normalize(wanted)
    if isinstance(given, Mapping) and isinstance(wanted, Mapping):
        return not _compare_objects(given, wanted, schema)
    if isinstance(given, list) and isinstance(wanted, list):
        items = _read_keyword(schema, "items")
        pairs = zip(given, wanted, strict=False)
        return len(given) == len(wanted) and all(_is_same(one, other, items) for one, other in pairs)
    if type(given) is float and type(wanted) is int and _read_keyword(schema, "type") == "integer":
        return False
    # In Python, True equals 1, but a boolean must not match a number here.
    return bool(given == wanted) and isinstance(given, bool) == isinstance(wanted, bool)


def _normalize(text: str) -> str:
    """Remove the differences of spelling that do not change a string's meaning.

    >>> _normalize("April 1, 2024"), _normalize("-1,000.5 * x")
    ('april1 2024', '-1000.5*x')
    """
    text = _THOUSANDS_COMMA.sub("", text.lower().replace("'", '"'))
    words = _WORD_PUNCTUATION.sub(" ", text).split()
    return _NEEDLESS_SPACE.sub("", " ".join(words))


def _read_keyword(schema: Any, name: str) -> Any:
    """Return the keyword ``name`` of a JSON schema, or None if the schema lacks it or is not an object."""
    return schema.get(name) if isinstance(schema, Mapping) else None
