"""The types of a conversation (``Chat``, ``Message``, ``ToolCall``), and their JSON form.

The ``read`` methods validate the JSON of OpenAI's API and of TRL's datasets. Training, evaluation and serving
all use these types.
"""

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any

from tokenmill.errors import ConfigError, InputError

ROLES = ("system", "developer", "user", "assistant", "tool")
REASONING_KEYS = ("reasoning_content", "reasoning", "thinking")
"""The keys that hold a message's reasoning: in Qwen and DeepSeek, in vLLM, and in gpt-oss."""
_ALIASES = {"function": "tool", "ipython": "tool"}
_KEYS = {"role", "content", "tool_calls", "function_call", "tool_call_id", "name", *REASONING_KEYS}
_RESERVED_OPTIONS = ("messages", "tools", "add_generation_prompt")
_CALL_IN_TEXT = re.compile(r"<tool_call>|</(?!think>)[\w:-]+>|```")
"""Matches text that may be a tool call: any closing tag or fenced block.

Models have their own markup for calls, such as SmolLM3's ``<code>``.
"""


class ChatError(InputError, ConfigError):
    """A conversation is malformed, or the chat template cannot express it.

    ``reason`` is a short label under which such errors are counted. The class is also a ``ConfigError``,
    since the fix may be another template.
    """

    def __init__(self, what: str, *, reason: str = "wrong_type", **parts: Any) -> None:
        super().__init__(what, **parts)
        self.reason = reason


@dataclass(frozen=True)
class ToolCall:
    """A model's call of a tool, with the tool's name and the arguments."""

    name: str
    arguments: Mapping[str, Any]
    id: str = ""

    @classmethod
    def read(cls, value: Any) -> "ToolCall":
        """Parse ``{id, function: {name, arguments}}`` or ``{name, arguments}``, or raise ``ChatError``."""
        function = (value.get("function") or value) if isinstance(value, Mapping) else None
        if not (isinstance(function, Mapping) and isinstance(function.get("name"), str) and function["name"]):
            raise ChatError(
                "a tool call has no name",
                where="tool_calls",
                expected="{type: function, function: {name, arguments}}",
                got=f"{value!r:.100}",
            )
        raw_arguments = function.get("arguments", function.get("parameters"))
        arguments = {} if raw_arguments in (None, "") else _from_json(raw_arguments)
        if not isinstance(arguments, Mapping):
            raise ChatError(
                "the arguments of a tool call are not a JSON object",
                reason="bad_arguments",
                where=f"tool_calls, {function['name']}",
                expected='{"NAME": VALUE}',
                got=f"{raw_arguments!r:.100}",
            )
        return cls(function["name"], arguments, str(value.get("id") or ""))

    def as_dict(self) -> dict[str, Any]:
        """Return the call in the form that chat templates read."""
        function = {"name": self.name, "arguments": dict(self.arguments)}
        return {**({"id": self.id} if self.id else {}), "type": "function", "function": function}


@dataclass(frozen=True)
class Message:
    """A turn of a conversation."""

    role: str
    content: str = ""
    _: KW_ONLY
    reasoning: str = ""
    """The assistant's thoughts before its answer."""
    tool_calls: tuple[ToolCall, ...] = ()
    tool_call_id: str = ""
    """For a ``tool`` message, the id of the call that it answers. If empty, the next call in order."""
    name: str = ""
    """The name of the tool that answers, or of a participant."""

    @classmethod
    def read(cls, value: Any, unused: set[str] | None = None, *, any_role: bool = False) -> "Message":
        """Parse a message from a mapping, in which null values count as absent.

        Args:
            value: the mapping.
            unused: a set that collects unknown keys. If None, unknown keys are an error.
            any_role: accept roles other than ``ROLES``, which some chat templates have.

        Raises:
            ChatError: the message is malformed.
        """
        if isinstance(value, Message):
            return value
        if is_plain_message(value):
            return cls(value["role"], value["content"])
        fields = _fields(value, unused)
        role = _ALIASES.get(fields["role"], fields["role"])
        if role not in ROLES and not any_role:
            raise ChatError("unknown role", reason="roles", expected=", ".join(ROLES), got=role[:40])
        content, reasoning = _content(fields.get("content", ""), role)
        reasoning = next((fields[key] for key in REASONING_KEYS if fields.get(key)), reasoning)
        if not isinstance(reasoning, str):
            raise ChatError("the reasoning of a message is not a string", got=f"{reasoning!r:.100}")
        raw_calls = _from_json(fields.get("tool_calls") or fields.get("function_call") or [])
        calls = tuple(map(ToolCall.read, raw_calls if isinstance(raw_calls, list | tuple) else [raw_calls]))
        if (calls or reasoning) and role != "assistant":
            raise ChatError(
                "only assistant messages can have tool_calls or reasoning", reason="roles", got=role
            )
        names = {key: str(fields.get(key, "")) for key in ("tool_call_id", "name")}
        return cls(role, content, reasoning=reasoning, tool_calls=calls, **names)

    def as_dict(self) -> dict[str, Any]:
        """Return the message in TRL's form. Empty fields other than the content are left out."""
        fields: dict[str, Any] = {"role": self.role, "content": self.content}
        if self.reasoning:
            fields["reasoning_content"] = self.reasoning
        if self.tool_calls:
            fields["tool_calls"] = [call.as_dict() for call in self.tool_calls]
        if self.tool_call_id:
            fields["tool_call_id"] = self.tool_call_id
        if self.name:
            fields["name"] = self.name
        return fields


@dataclass(frozen=True)
class Chat:
    """A conversation: the messages, tools and options that a chat template reads."""

    messages: tuple[Message, ...]
    tools: tuple[Mapping[str, Any], ...] = ()
    """Each is ``{type: function, function: {name, description, parameters}}``."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """Variables of the template (``chat_template_kwargs``), such as ``enable_thinking``."""

    @classmethod
    def read(
        cls,
        messages: Any,
        tools: Any = None,
        options: Any = None,
        *,
        unused: set[str] | None = None,
        any_role: bool = False,
    ) -> "Chat":
        """Parse a conversation from JSON values. ``tools`` and ``options`` may also be JSON text.

        ``unused`` and ``any_role`` are as for ``Message.read``.

        Raises:
            ChatError: a part is malformed, or a tool's result follows no call.
        """
        if not isinstance(messages, list | tuple) or not messages:
            raise ChatError("the conversation has no messages", where="messages", got=f"{messages!r:.100}")
        parsed = tuple(Message.read(message, unused, any_role=any_role) for message in messages)
        # Called only for its check that every tool result has a call.
        linked(parsed, is_strict=True)
        return cls(parsed, _tools(tools), template_options(options))

    def then(self, *messages: Message) -> "Chat":
        """Return the conversation with ``messages`` appended."""
        return replace(self, messages=(*self.messages, *messages))

    def first(self, count: int) -> "Chat":
        """Return the conversation cut to ``messages[:count]``. The count may be negative."""
        return Chat(self.messages[:count], self.tools, self.options)


def is_plain_message(value: Any) -> bool:
    """Return whether a value is a user's or assistant's text and nothing else, which needs no conversion.

    Nearly all messages of a dataset are, and each is read several times.
    """
    return (
        type(value) is dict
        and len(value) == 2
        and value.get("role") in ("user", "assistant")
        and type(value.get("content")) is str
    )


def short_id(text: str) -> str:
    """Return a call id as nine letters and digits, the only form that Mistral's templates accept."""
    is_short = len(text) == 9 and text.isascii() and text.isalnum()
    return text if is_short else hashlib.sha256(text.encode()).hexdigest()[:9]


def linked(messages: Sequence[Message], *, is_strict: bool = False) -> list[Message]:
    """Return the messages with an id on every tool call, and with its call's id and name on each result.

    Raises:
        ChatError: ``is_strict`` is set, and a tool result has no call, not even in the assistant's text.
    """
    linked_messages: list[Message] = []
    waiting: list[tuple[str, ToolCall]] = []  # the unanswered calls, each with its original id
    answer = ""  # the content of the assistant message that the next results follow
    for index, message in enumerate(messages):
        if message.role != "tool":
            answer = message.content if message.role == "assistant" else ""
        if message.role != "tool" and not message.tool_calls:
            waiting = []
            linked_messages.append(message)
        elif message.role != "tool":
            calls = [
                replace(call, id=call.id or short_id(f"{index}/{number}"))
                for number, call in enumerate(message.tool_calls)
            ]
            waiting = [(original.id, call) for original, call in zip(message.tool_calls, calls, strict=True)]
            linked_messages.append(replace(message, tool_calls=tuple(calls)))
        elif call := _take_call(waiting, message):
            linked_messages.append(replace(message, tool_call_id=call.id, name=message.name or call.name))
        elif not is_strict or _CALL_IN_TEXT.search(answer):  # the call may be written in the content
            linked_messages.append(message)
        else:
            got = f"tool_call_id {message.tool_call_id!r}" if message.tool_call_id else "no unanswered call"
            raise ChatError(
                "a tool result has no matching tool call",
                reason="result_without_call",
                where=f"messages.{index}",
                expected="an earlier assistant message with this call in tool_calls",
                got=got,
            )
    return linked_messages


def _take_call(waiting: list[tuple[str, ToolCall]], result: Message) -> ToolCall | None:
    """Remove and return the call that a tool result answers, or None if no call fits.

    ``waiting`` holds each unanswered call with its original id. Calls are matched by id, then by name, then
    by order.
    """
    wanted_id = result.tool_call_id
    fitting = [(call_id, call) for call_id, call in waiting if not wanted_id or call_id in ("", wanted_id)]
    if not fitting:
        return None
    same_name = [(call_id, call) for call_id, call in fitting if call.name == result.name]
    call_id, call = (same_name or fitting)[0]
    waiting.remove((call_id, call))
    return call


def _from_json(value: Any) -> Any:
    """Parse a JSON string. Return any other value, or invalid JSON, unchanged."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError):
        return value


def _fields(value: Any, unused: set[str] | None) -> dict[str, Any]:
    """Return a message's non-null fields, after checking that it has a role and a body."""
    fields = {k: v for k, v in value.items() if v is not None} if isinstance(value, Mapping) else {}
    has_body = any(key in fields for key in ("content", "tool_calls", "function_call", *REASONING_KEYS))
    if not (isinstance(fields.get("role"), str) and has_body):
        raise ChatError(
            "a message needs a role and a content",
            where="messages",
            expected="{role: user, content: TEXT}",
            got=", ".join(map(str, fields)) or f"{value!r:.100}",
        )
    unknown_keys = {str(key) for key, item in fields.items() if key not in _KEYS and item not in ("", [], {})}
    if unused is not None:
        unused.update(unknown_keys)
    elif unknown_keys:
        raise ChatError(
            "a message has unknown keys",
            where="messages",
            expected=", ".join(sorted(_KEYS)),
            got=", ".join(sorted(unknown_keys)),
        )
    return fields


def _content(value: Any, role: str) -> tuple[str, str]:
    """Return the text and the reasoning of a message's content, which may be a list of parts."""
    if isinstance(value, str):
        return value, ""
    parts = value if isinstance(value, list | tuple) else [None]
    kinds = [(part.get("type") or "text") if isinstance(part, Mapping) else None for part in parts]
    pairs = list(zip(kinds, parts, strict=True))
    if all(kind in ("text", "thinking") and isinstance(part.get(kind), str) for kind, part in pairs):
        text = "".join(part["text"] for kind, part in pairs if kind == "text")
        reasoning = "".join(part["thinking"] for kind, part in pairs if kind == "thinking")
        return text, reasoning
    # A tool's result may be any JSON value, which is passed on as text.
    if role == "tool" and not any(kind in ("image", "image_url") for kind in kinds):
        return json.dumps(value, ensure_ascii=False, default=str), ""
    raise ChatError(
        "a message has non-text content",
        where="messages",
        expected='a string, or parts like {"type": "text", "text": …}',
        got=f"{value!r:.100}",
    )


def _tools(value: Any) -> tuple[Mapping[str, Any], ...]:
    listed = _from_json(value or []) or []
    tools = []
    for tool in map(_from_json, listed if isinstance(listed, list | tuple) else [listed]):
        function = (tool.get("function") or tool) if isinstance(tool, Mapping) else None
        if not (
            isinstance(function, Mapping)
            and isinstance(function.get("name"), str)
            and function["name"]
            and isinstance(function.get("parameters") or {}, Mapping)
        ):
            raise ChatError(
                "a tool is not a function with a name and a JSON schema",
                reason="bad_tools",
                where="tools",
                expected="{type: function, function: {name, description, parameters: {…}}}",
                got=f"{tool!r:.100}",
            )
        tools.append({"type": "function", "function": function} if function is tool else tool)
    return tuple(tools)


def template_options(value: Any) -> Mapping[str, Any]:
    """Parse chat template variables from a mapping or its JSON text, or raise ``ChatError``."""
    options = _from_json(value or {}) or {}
    if not isinstance(options, Mapping) or any(name in options for name in _RESERVED_OPTIONS):
        raise ChatError(
            "invalid options for the chat template",
            where="chat_template_kwargs",
            expected=f'a mapping like {{"enable_thinking": false}}, without {", ".join(_RESERVED_OPTIONS)}',
            got=f"{value!r:.100}",
        )
    return {str(name): option for name, option in options.items() if option is not None}
