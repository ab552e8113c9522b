"""Parsers for the tool calls in a model's reply, one for each model family's markup.

``formats`` picks the parser for a model. Each parser takes the reply from its first call on, and yields the
calls and any text between them. For a malformed call it raises an error, usually ValueError or ChatError. The
formats are those of the families' chat templates.
"""

import ast
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill.tokens.chat.messages import ToolCall

Tools = Sequence[Mapping[str, Any]]
Parts = Iterator[ToolCall | str]
_NAME = r"[\w.:/-]+"
_PYTHON_WORDS = {"True": True, "False": False, "None": None}
_JSON_WORDS = {"true": True, "false": False, "null": None}
_GEMMA_STRING = r'<\|"\|>(.*?)<\|"\|>'


class _Scanner:
    """A cursor that reads a text from left to right, skipping white space before each match."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._place = 0  # the text before this offset has been consumed

    def take(self, pattern: str) -> re.Match[str] | None:
        """Consume and return a match of the pattern at the cursor, or return None."""
        match = re.compile(rf"\s*(?:{pattern})", re.DOTALL).match(self._text, self._place)
        if match:
            self._place = match.end()
        return match

    def need(self, pattern: str) -> re.Match[str]:
        """Consume and return a match of the pattern at the cursor, or raise ValueError."""
        if match := self.take(pattern):
            return match
        raise ValueError(f"expected {pattern}")

    def value(self) -> Any:
        """Read the next JSON value. Raw line breaks in strings are allowed, since models write them."""
        self.take("")  # skips white space
        decoder = json.JSONDecoder(strict=False, parse_constant=_refuse_constant)
        value, self._place = decoder.raw_decode(self._text, self._place)
        return value

    def call(self, name: str) -> ToolCall:
        """Read the next JSON value as the arguments of a call to the tool ``name``."""
        return ToolCall.read({"name": name, "arguments": self.value()})

    def items(self, closing: str) -> Iterator[None]:
        """Yield before each item of a comma-separated list, up to its closing bracket.

        The caller must read the item before it continues the iteration.
        """
        while not self.take(closing):
            yield None
            self.need(f",|(?={closing})")

    def until(self, marker: str) -> str:
        """Consume and return the text before the next ``marker``, or all remaining text if there is none."""
        start = self._place
        end = self._text.find(marker, start)
        self._place = len(self._text) if end < 0 else end
        return self._text[start : self._place]

    def rest(self) -> str:
        """Consume and return all remaining text."""
        start = self._place
        self._place = len(self._text)
        return self._text[start:]

    def take_all(self, pattern: str) -> Iterator[re.Match[str]]:
        """Consume and yield consecutive matches of the pattern."""
        while match := self.take(pattern):
            yield match


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


def typed(name: str, arguments: Mapping[str, Any], tools: Tools) -> ToolCall:
    """Build a tool call from arguments that were written without quotes.

    A value stays a string if the tool's schema allows a string or does not list the argument. Otherwise it is
    parsed as JSON if possible.
    """
    definitions = (tool["function"] for tool in tools)
    function: Mapping[str, Any] = next((item for item in definitions if item["name"] == name), {})
    properties = (function.get("parameters") or {}).get("properties")
    schemas = properties if isinstance(properties, Mapping) else {}
    return ToolCall(name, {key: _typed(value, schemas.get(key)) for key, value in arguments.items()})


def _typed(value: Any, schema: Any) -> Any:
    if not isinstance(value, str) or not isinstance(schema, Mapping):
        return value
    options = [schema, *schema.get("anyOf", ()), *schema.get("oneOf", ())]
    if any(isinstance(option, Mapping) and "string" in str(option.get("type")) for option in options):
        return value
    try:
        return json.loads(value, parse_constant=_refuse_constant)
    except ValueError:
        return _PYTHON_WORDS.get(value.strip(), value)


def hermes(text: str, tools: Tools) -> Parts:
    """Parse ``<tool_call>`` blocks.

    A block holds JSON (Hermes, Qwen), ``<function=`` elements (Qwen3-Coder) or ``<arg_key>`` elements (GLM).
    """
    scanner = _Scanner(text)
    while scanner.take("<tool_call>"):
        if head := scanner.take(rf"<function=({_NAME})>"):
            pairs = scanner.take_all(r"<parameter=([^>\n]+)>\n?(.*?)\n?</parameter>")
            yield typed(head[1], {pair[1]: pair[2] for pair in pairs}, tools)
            scanner.need("</function>")
        elif head := scanner.take(rf"({_NAME})(?=\s*(?:<arg_key>|</tool_call>))"):
            pairs = scanner.take_all(r"<arg_key>([^<]*)</arg_key>\s*<arg_value>(.*?)</arg_value>")
            yield typed(head[1], {pair[1]: pair[2] for pair in pairs}, tools)
        else:
            yield ToolCall.read(scanner.value())
        scanner.need(r"</tool_call>|\Z")
        yield scanner.until("<tool_call>")


def llama(text: str, _: Tools) -> Parts:
    """Parse Llama 3 calls: ``{"name": …, "parameters": …}``, or ``<function=NAME>`` around JSON."""
    scanner = _Scanner(text)
    call_start = r'<function=|\{\s*"(?:name"|type":\s*"function")'
    # After the tag, the first call may start in any way. Further calls may be separated by semicolons.
    has_tag = scanner.take(r"<\|python_tag\|>")
    while has_tag or scanner.take(rf";?\s*(?={call_start})"):
        if head := scanner.take(rf"<function=({_NAME})>"):
            yield scanner.call(head[1])
            scanner.need(r"</function>|\Z")
        else:
            value = scanner.value()
            is_json_call = isinstance(value, dict) and bool(value.keys() & {"parameters", "arguments"})
            if not is_json_call:  # the reply is an ordinary answer in JSON
                yield text
                return
            yield ToolCall.read(value)
        has_tag = None
    yield scanner.rest()


def mistral(text: str, _: Tools) -> Parts:
    """Parse Mistral calls: ``[TOOL_CALLS]`` before a JSON list, or before each ``NAME[ARGS]{…}``."""
    scanner = _Scanner(text)
    while scanner.take(r"\[TOOL_CALLS\]"):
        if head := scanner.take(rf"({_NAME})(?:\[CALL_ID\]\w*)?\[ARGS\]"):
            yield scanner.call(head[1])
        else:
            value = scanner.value()
            yield from map(ToolCall.read, value if isinstance(value, list) and value else [value])
        yield scanner.until("[TOOL_CALLS]")


def deepseek(text: str, _: Tools) -> Parts:
    """Parse the calls of DeepSeek V3 and R1 (arguments in a code block) and V3.1 (no code block)."""
    scanner = _Scanner(text)
    scanner.need("<｜tool▁calls▁begin｜>")
    opening = rf"<｜tool▁call▁begin｜>(?:function<｜tool▁sep｜>({_NAME})\s*```json|({_NAME})<｜tool▁sep｜>)"
    head: re.Match[str] | None = scanner.need(opening)
    while head is not None:
        yield scanner.call(head[1] or head[2])
        scanner.need(r"(?:```)?\s*<｜tool▁call▁end｜>")
        head = scanner.take(opening)
    scanner.need(r"<｜tool▁calls▁end｜>|\Z")
    yield scanner.rest()


def dsml(text: str, _: Tools) -> Parts:
    """Parse the calls of DeepSeek V3.2 and V4, which have an element for each call and each argument."""
    scanner = _Scanner(text)
    scanner.need(r"<｜DSML｜ ?\w*calls>")
    parameter = r'<｜DSML｜ ?parameter name="([^"]*)" string="(true|false)">(.*?)</｜DSML｜ ?parameter>'
    while head := scanner.take(rf'<｜DSML｜ ?invoke name="({_NAME})">'):
        arguments = {}
        for match in scanner.take_all(parameter):
            key, is_string, raw_value = match.groups()
            arguments[key] = raw_value if is_string == "true" else _Scanner(raw_value).value()
        yield ToolCall(head[1], arguments)
        scanner.need("</｜DSML｜ ?invoke>")
    scanner.need(r"</｜DSML｜ ?\w*calls>")
    yield scanner.rest()


def gemma(text: str, _: Tools) -> Parts:
    """Parse Gemma 4 calls: ``<|tool_call>call:NAME{key:value}<tool_call|>``.

    Strings are not escaped, and are enclosed in ``<|"|>``.
    """
    scanner = _Scanner(text)
    while scanner.take(r"<\|tool_call>"):
        name = scanner.need(rf"call:({_NAME})\s*(?=\{{)")[1]
        yield ToolCall(name, _gemma_value(scanner))
        scanner.need(r"<tool_call\|>|\Z")
        yield scanner.until("<|tool_call>")


def _gemma_value(scanner: _Scanner) -> Any:
    if string := scanner.take(_GEMMA_STRING):
        return string[1]
    if scanner.take(r"\{"):
        return {_gemma_key(scanner): _gemma_value(scanner) for _ in scanner.items(r"\}")}
    if scanner.take(r"\["):
        return [_gemma_value(scanner) for _ in scanner.items(r"\]")]
    return None if scanner.take(r"None\b") else scanner.value()  # older templates write Python's word


def _gemma_key(scanner: _Scanner) -> str:
    """Read a key, with or without quotes, and the colon after it."""
    key = scanner.take(_GEMMA_STRING) or scanner.take('"([^"]*)"') or scanner.need(r'([^:,{}\[\]<"]+)')
    scanner.need(":")
    return key[1].strip()


def python(text: str, _: Tools) -> Parts:
    """Parse calls in Python syntax, without executing them: one per line (Olmo 3), or a list (LFM2)."""
    scanner = _Scanner(text)
    body = scanner.need(r"<function_calls>(.*)</function_calls>|<\|tool_call_start\|>(.*)<\|tool_call_end\|>")
    try:
        statements = ast.parse((body[1] or body[2] or "").strip()).body
    except (SyntaxError, MemoryError) as error:
        raise ValueError(str(error)) from error
    values = [line.value if isinstance(line, ast.Expr) else line for line in statements]
    calls: list[ast.AST] = []
    for value in values:
        calls += value.elts if isinstance(value, ast.List) else [value]
    for call in calls:
        if not isinstance(call, ast.Call) or call.args:
            raise ValueError("no call with named arguments")
        arguments = {
            keyword.arg: ast.literal_eval(_JsonWords().visit(keyword.value)) for keyword in call.keywords
        }
        # The round trip through JSON turns tuples into lists, and rejects values that JSON lacks.
        yield _Scanner(json.dumps(arguments)).call(ast.unparse(call.func))
    yield scanner.rest()


class _JsonWords(ast.NodeTransformer):
    """Replaces the names ``true``, ``false`` and ``null`` in a Python syntax tree with constants."""

    def visit_Name(self, node: ast.Name) -> ast.Constant:
        return ast.Constant(_JSON_WORDS[node.id])


def harmony(text: str, tools: Tools) -> Parts:
    """Parse gpt-oss messages, each a header and a body. The header of a call names the tool."""
    scanner = _Scanner(text)
    while head := scanner.take(r"(.*?)<\|message\|>"):
        if recipient := re.search(rf"to=(?:functions\.)?({_NAME})", head[1]):
            if not tools:
                raise ValueError("a call without tools")
            yield scanner.call(recipient[1])
        else:
            yield scanner.until("<|end|>")
        scanner.need(r"<\|end\|>|<\|call\|>|\Z")
    rest = scanner.rest()
    if "to=" in rest:
        raise ValueError("a call without arguments")
    if "<|" not in rest:  # else a header that was cut off
        yield rest
