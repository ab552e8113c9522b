"""Build a reply format from the ``response_template`` in a checkpoint's ``tokenizer_config.json``.

``parsing`` uses it to split a reply into content, reasoning and tool calls. The template has two keys:

    fields:         name -> {open | open_pattern, close | close_pattern, content, content_args, transform}
    start_anchor:   text of the prompt after which the reply begins; or start_anchor_pattern

The field without an opening marker takes all other text. Fields other than the content, the reasoning and
``tool_calls`` stay in the content. Source of the schema, version 1: transformers, ``utils/chat_parsing``.
"""

import functools
import json
import re
from collections.abc import Mapping
from typing import Any

from tokenmill.errors import FormatError, MissingExtraError
from tokenmill.tokens.chat.calls import Parts, Tools, typed
from tokenmill.tokens.chat.formats import (
    Field,
    Found,
    Literals,
    Marker,
    ReasoningMarks,
    Region,
    ReplyFormat,
    text_regions,
)
from tokenmill.tokens.chat.messages import REASONING_KEYS, ToolCall

_FIELDS: Mapping[str, Field] = {
    "content": "content",
    "tool_calls": "calls",
    **dict.fromkeys(REASONING_KEYS, "reasoning"),
}
_KINDS = ("text", "int", "float", "bool", "json", "xml-inline", "kv-lines")


class _Pattern:
    """A marker that is a regular expression."""

    def __init__(self, source: str) -> None:
        self._pattern = _compile(source)

    def find(self, text: str, start: int, *, is_whole: bool) -> Found | None:
        """Return the first non-empty match from ``start`` on. ``is_whole`` says that no more text follows."""
        match = next((candidate for candidate in self._pattern.finditer(text, start) if candidate[0]), None)
        if not is_whole:
            # More text may follow. A match is certain only if no partial match at or before its start runs
            # into the end of the text. The suffix (?!) always fails, so this search finds only partial
            # matches.
            unfinished = _compile(f"(?:{self._pattern.pattern})(?!)").search(text, start, partial=True)
            partial_start = unfinished.start() if unfinished else len(text)
            if partial_start < len(text) and (match is None or partial_start <= match.start()):
                return Found(partial_start, len(text), is_certain=False)
        if match is None:
            return None
        groups = {name: value for name, value in match.groupdict().items() if value is not None}
        is_certain = is_whole or match.end() < len(text)
        return Found(match.start(), match.end(), is_certain, groups)


def described_format(description: str, marks: ReasoningMarks) -> ReplyFormat:
    """Build the reply format from a ``response_template`` in JSON.

    Reasoning is expected between ``marks``, unless the template gives its own markers for it.

    Raises:
        FormatError: the template does not follow the schema.
        MissingExtraError: the template has patterns, and the package regex is not installed.
    """
    try:
        return _format(json.loads(description), marks)
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise FormatError(
            "the model's response template is damaged",
            where="response_template in tokenizer_config.json",
            got=f"{type(error).__name__}: {error}",
            fix="correct it, or remove it: the format is then taken from the chat template",
        ) from error


def _format(spec: Mapping[str, Any], marks: ReasoningMarks) -> ReplyFormat:
    if spec.get("version", 1) != 1:
        raise ValueError(f"version {spec['version']}, not 1")
    regions: list[Region] = []
    default_field: Field = "nothing"  # takes the text outside all regions
    for name, rule in spec["fields"].items():
        if rule.get("content", "text") not in _KINDS:
            raise ValueError(f"{name} has the content {rule['content']}, not one of {', '.join(_KINDS)}")
        opening = _marker(rule, "open")
        closing = _marker(rule, "close")
        field = _FIELDS.get(name)
        if opening is None:
            default_field = "reasoning" if field == "reasoning" else "content"
            if closing:  # the parser just skips this marker
                regions.append(Region("nothing", closing))
        elif field == "calls":
            read = functools.partial(_read_calls, rule)
            regions.append(Region(field, opening, closing, read=read, needs_tools=True))
        elif field is not None and not _opens_unmarked(rule, marks):
            regions.append(Region(field, opening, closing))
    prefill = functools.partial(_prefill, _marker(spec, "start_anchor"))
    describes_reasoning = default_field == "reasoning" or any(
        region.field == "reasoning" for region in regions
    )
    if describes_reasoning:
        return ReplyFormat(tuple(regions), prefill, default_field)
    # The template has no usable markers for the reasoning, so use ``marks``.
    mark_regions = [region for region in text_regions(marks) if region.field != "calls"]
    return ReplyFormat(
        (*mark_regions, *regions), lambda prompt: marks.prefill(prompt) or prefill(prompt), default_field
    )


def _opens_unmarked(rule: Mapping[str, Any], marks: ReasoningMarks) -> bool:
    """Return whether a field's opening pattern is a lookahead for the end of the reasoning.

    A streaming parser could not wait for such an opening.
    """
    match = _compile(rule["open_pattern"]).match(marks.closing.strip()) if "open_pattern" in rule else None
    return match is not None and not match[0]


def _marker(rule: Mapping[str, Any], key: str) -> Marker | None:
    """Return a rule's marker for ``key``, from its literal texts or its pattern, or None."""
    if (texts := rule.get(key)) is not None:
        if not texts or not all(texts):
            raise ValueError(f"{key} is empty")
        return Literals(*([texts] if isinstance(texts, str) else texts))
    return _Pattern(rule[f"{key}_pattern"]) if f"{key}_pattern" in rule else None


def _prefill(anchor: Marker | None, prompt: str) -> str:
    """Return the prompt's text after the last anchor, or "" if it has no anchor."""
    end = 0
    while anchor:
        found = anchor.find(prompt, end, is_whole=True)
        if not found:
            break
        end = found.end
    return prompt[end:] if end else ""


def _read_calls(rule: Mapping[str, Any], _: str, text: str, groups: Mapping[str, str], tools: Tools) -> Parts:
    """Parse the text of a ``tool_calls`` field by its rule, and yield the calls."""
    value = _value(text, rule.get("content", "text"), rule.get("content_args", {}))
    if rule.get("transform_each"):
        value = [_fill_placeholders(rule["transform"], {**groups, **item}) for item in value]
    elif "transform" in rule:
        value = _fill_placeholders(rule["transform"], {**groups, "content": value})
    for call in map(ToolCall.read, value if isinstance(value, list) else [value]):
        yield typed(call.name, call.arguments, tools)


def _fill_placeholders(shape: Any, names: Mapping[str, Any]) -> Any:
    """Return a ``transform`` with placeholders such as ``{content.name}`` replaced by their values."""
    if isinstance(shape, dict):
        return {key: _fill_placeholders(item, names) for key, item in shape.items()}
    if isinstance(shape, list):
        return [_fill_placeholders(item, names) for item in shape]
    if isinstance(shape, str) and re.fullmatch(r"\{[\w.]+\}", shape):
        return functools.reduce(lambda value, key: value[key], shape[1:-1].split("."), names)
    return shape


def _value(text: str, kind: str, options: Mapping[str, Any]) -> Any:
    """Parse a field's text according to its ``content`` kind, such as "json" or "int"."""
    if kind == "json":
        return _lax_json(text, options)
    if kind in ("xml-inline", "kv-lines"):
        return _mapping(text, kind, options)
    if kind == "bool":
        return text.strip().lower() in ("true", "1")
    if kind == "text":
        return text.strip() if options.get("strip", True) else text
    return int(text) if kind == "int" else float(text)


def _mapping(text: str, kind: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Parse the key-value pairs of a field of the kind "xml-inline" or "kv-lines"."""
    if kind == "xml-inline":
        pairs = [(match["key"], match["value"]) for match in _compile(options["tag_pattern"]).finditer(text)]
    else:
        lines = [
            line.partition(options.get("kv_sep", ":")) for line in text.split(options.get("line_sep", "\n"))
        ]
        pairs = [(key.strip(), value.strip()) for key, separator, value in lines if separator]
    parser = options.get("value_parser")
    values: dict[str, list[Any]] = {}
    for key, raw in pairs:
        value = _value(raw, parser.get("name", "text"), parser.get("args", {})) if parser else raw
        values.setdefault(key, []).append(value)
    # A repeated key gets its last value, or with merge_duplicates the list of all its values.
    merges = options.get("merge_duplicates", False)
    return {key: found if merges and len(found) > 1 else found[-1] for key, found in values.items()}


def _lax_json(text: str, options: Mapping[str, Any]) -> Any:
    """Parse JSON that may have custom string delimiters and unquoted keys."""
    quotes = options.get("string_delims", ())
    patterns = [f"{re.escape(opening)}(.*?){re.escape(closing)}" for opening, closing in quotes]
    patterns.append(r'"(?:[^"\\]|\\.)*"')  # an ordinary string has no group, and is left as it is
    if options.get("unquoted_keys"):
        patterns.append(r"(?<=[{,])\s*(\w+)(?=:)")

    def quoted(match: re.Match[str]) -> str:
        return json.dumps(match[match.lastindex]) if match.lastindex else match[0]

    try:
        return json.loads(re.sub("|".join(patterns), quoted, text, flags=re.DOTALL))
    except ValueError:
        if options.get("allow_non_json"):
            return text.strip()
        raise


@functools.lru_cache(maxsize=64)
def _compile(source: str) -> Any:
    try:
        import regex
    except ImportError as error:
        raise MissingExtraError.of("regex", "text", "patterns of a response_template") from error
    try:
        return regex.compile(source, regex.DOTALL)
    except regex.error as error:
        raise ValueError(f"the pattern {source}: {error}") from error
