"""Translate the tools of the Responses API to plain functions, the only kind that chat templates know.

A custom tool takes free text, and becomes a function with the one argument ``input``. A tool within a
namespace becomes ``NAMESPACE__NAME``.

Source: openai-python, ``types/responses/namespace_tool.py`` and ``response_custom_tool_call.py``.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.errors import InputError
from tokenmill.inference.api.reading import UnsupportedOptionError, without_nulls

_MAX_NAME_LETTERS = 128
"""Maximum length of a namespace's name, which the prompt repeats for each of its tools."""
_CUSTOM_PARAMETERS = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}


@dataclass(frozen=True, kw_only=True)
class ResponseTool:
    """One tool of a Responses API request, translated to a function."""

    function: Mapping[str, Any]
    """Name, description and parameters, as the model sees them."""
    names: Mapping[str, str]
    """The ``name`` that the client knows the tool by, and its ``namespace`` if it has one."""
    is_custom: bool


def join_name(namespace: Any, name: Any) -> Any:
    """Return a tool's name as the model sees it, prefixed with its namespace if it has one.

    A missing or empty name is returned unchanged, so that the chat API rejects it.
    """
    return f"{namespace}__{name}" if namespace and name else name


def read_tools(tools: Sequence[Mapping[str, Any]]) -> Iterator[ResponseTool]:
    """Yield the tools of a request, including the tools inside namespaces.

    Raises:
        InputError: a namespace is malformed, or a tool is neither a function nor a custom tool.
    """
    for tool in tools:
        if tool.get("type") != "namespace":
            yield _read_tool(tool, {})
            continue
        members = tool.get("tools")
        is_list = isinstance(members, list) and all(isinstance(member, dict) for member in members)
        if not (is_list and isinstance(tool.get("name"), str) and len(tool["name"]) <= _MAX_NAME_LETTERS):
            expected = f"a name of at most {_MAX_NAME_LETTERS} characters, and a list of tools"
            raise InputError(
                "a tool of type namespace is malformed",
                where="tools",
                expected=expected,
                got=f"{tool!r:.100}",
            )
        # Only the first tool gets the namespace's description, so the prompt grows no faster than the
        # request.
        for index, member in enumerate(tool["tools"]):
            yield _read_tool(member, {"name": tool["name"]} if index else tool)


def read_custom_input(arguments: str) -> str:
    """Return the ``input`` string in the JSON arguments of a call to a custom tool.

    If the model wrote no such string, the arguments are returned unchanged.
    """
    with contextlib.suppress(ValueError, LookupError, TypeError):
        if isinstance(text := json.loads(arguments)["input"], str):
            return text
    return arguments


def _read_tool(tool: Mapping[str, Any], namespace: Mapping[str, Any]) -> ResponseTool:
    if tool.get("type") not in ("function", "custom"):
        raise UnsupportedOptionError(
            "tokenmill does not support this type of tool",
            where="tools",
            expected="function, custom, or a namespace of these",
            got=f"{tool.get('type')!r:.100}",
        )
    is_custom = tool["type"] == "custom"
    descriptions = [namespace.get("description"), tool.get("description")]
    tool_format = tool.get("format")
    if is_custom and isinstance(tool_format, dict) and tool_format.get("type") == "grammar":
        descriptions.append(
            f"The input must match this {tool_format.get('syntax')} grammar:\n{tool_format.get('definition')}"
        )
    function = {
        "name": join_name(namespace.get("name"), tool.get("name")),
        "description": "\n\n".join(str(text) for text in descriptions if text) or tool.get("description"),
        "parameters": _CUSTOM_PARAMETERS if is_custom else tool.get("parameters"),
    }
    names = without_nulls({"name": tool.get("name"), "namespace": namespace.get("name")})
    return ResponseTool(function=without_nulls(function), names=names, is_custom=is_custom)
