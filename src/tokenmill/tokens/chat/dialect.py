"""Adapt a conversation to the message format that a particular chat template understands.

Templates support different features, such as tools, reasoning or a developer role, and most silently drop
what they do not support. ``Dialect`` finds out what a template supports by rendering small *probe*
conversations once. An unsupported part is then expressed in another way, or refused with an error.
"""

import itertools
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.tokens.chat.messages import (
    REASONING_KEYS,
    ROLES,
    Chat,
    ChatError,
    Message,
    ToolCall,
    linked,
    short_id,
)

PROBE_CALLS = (ToolCall("probe_one", {"key": "value_one"}), ToolCall("probe_two", {"key": "value_two"}))
_SCHEMA = {
    "type": "object",
    "properties": {"key": {"type": "string", "description": "A key."}},
    "required": ["key"],
}
PROBE_TOOLS = tuple(
    {"type": "function", "function": {"name": call.name, "description": "A probe.", "parameters": _SCHEMA}}
    for call in PROBE_CALLS
)
_MARK = "probe_text"
_USER = Message("user", "Hello.")
_ANSWER = Message("assistant", "Hi.")
_CALL = Message("assistant", tool_calls=(ToolCall("probe_call", {"key": "value_one"}, "probe_long_id"),))
_RESULT = Message("tool", "probe_result")
_TOOLS_TEXT = "You can call these tools, which are described in JSON:"


@dataclass(frozen=True)
class _CallForm:
    """The way in which a template expects an assistant message with tool calls."""

    in_content: bool = False
    """The calls are written into the content in Hermes' markup, as SmolLM3 expects."""
    short_ids: bool = False
    """Call ids have nine letters and digits, as Mistral's templates require."""
    null_content: bool = False
    """The content of a message with calls is None rather than a string."""
    text_arguments: bool = False
    """The arguments are JSON text rather than a mapping."""


class Dialect:
    """Converts conversations into the variables of one chat template.

    The template is given as its source text and a function that renders it from variables.
    """

    def __init__(self, source: str, render: Callable[[Mapping[str, Any]], str]) -> None:
        self._source = source
        self._render = render

    def variables(self, chat: Chat) -> dict[str, Any]:
        """Return the template variables for a conversation.

        Raises ``ChatError`` if the template would leave out a part of the conversation.
        """
        if not chat.messages:
            raise ChatError("the conversation has no messages", where="messages")
        messages = self._instructions(linked(chat.messages))
        tools = [_complete(tool) for tool in chat.tools]
        self._check_roles(messages)
        form = self._checked_form(messages)
        if tools and not self._lists_tools:  # the template ignores its tools variable
            if self._call_form is None:
                raise _unsupported("tools")
            messages = _with_tools_as_text(messages, tools)
            tools = []
        dicts = [self._dict(self._fitted(message), form) for message in messages]
        return {**chat.options, "messages": dicts, "tools": self._fit_tools(chat, tools) or None}

    def _fit_tools(self, chat: Chat, completed: list[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """Return the tools to pass to the template: the conversation's own if possible, as in transformers.

        ``completed`` has the same tools, each with a description and parameters. It is returned if the
        template fails without those.
        """
        original = [_drop_nulls(tool) for tool in chat.tools]
        if not completed or original == completed:
            return completed
        try:
            self._render({"messages": [_USER.as_dict()], "tools": original, "add_generation_prompt": False})
        except FormatError:
            return completed
        return original

    def _probe(
        self, *messages: Message, form: _CallForm | None = None, has_tools: bool = False
    ) -> str | None:
        """Render a small conversation, or return None if the template fails."""
        dicts = [self._dict(message, form or _CallForm()) for message in linked(messages)]
        tools = list(PROBE_TOOLS) if has_tools else None
        try:
            return self._render({"messages": dicts, "tools": tools, "add_generation_prompt": False})
        except FormatError:
            return None

    @cached_property
    def _lists_tools(self) -> bool:
        """Whether the template writes the definitions of the tools into the prompt."""
        text = self._probe(_USER, has_tools=True)
        return text is None or PROBE_CALLS[0].name in text  # a failure is reported by the real rendering

    @cached_property
    def _call_form(self) -> _CallForm | None:
        """The first call form that the template renders, or None if it cannot render calls.

        Forms whose arguments do not come out in Python's notation are preferred.
        """
        forms = [
            _CallForm(short_ids=short_ids, null_content=null_content, text_arguments=text_arguments)
            for short_ids, null_content, text_arguments in itertools.product((False, True), repeat=3)
        ]
        texts = {form: self._probe(_USER, _CALL, form=form, has_tools=True) or "" for form in forms}
        working_forms = [form for form in forms if "probe_call" in texts[form]]
        if working_forms:
            return next((form for form in working_forms if "{'key'" not in texts[form]), working_forms[0])
        return _CallForm(in_content=True) if "<tool_call>" in self._source else None

    @cached_property
    def _has_parallel_calls(self) -> bool:
        """Whether the template renders the second of two calls in one message."""
        two_calls = replace(_CALL, tool_calls=(PROBE_CALLS[0], *_CALL.tool_calls))
        return "probe_call" in (self._probe(_USER, two_calls, form=self._call_form, has_tools=True) or "")

    @cached_property
    def _drops_results(self) -> bool:
        text = self._probe(_USER, _CALL, _RESULT, form=self._call_form, has_tools=True)
        return text is not None and _RESULT.content not in text

    @cached_property
    def _refuses_text_with_reasoning(self) -> bool:
        """Whether the template fails on a call with both content and reasoning, as in gpt-oss."""
        full = replace(_CALL, content="Hi.", reasoning="Hm.")
        return self._probe(_USER, full, form=self._call_form, has_tools=True) is None

    @cached_property
    def _has_thinking_parts(self) -> bool:
        """Whether reasoning is a part of the content, as in Mistral's templates."""
        parts = [{"type": "thinking", "thinking": _MARK}, {"type": "text", "text": "Hi."}]
        if "[THINK]" not in self._source:
            return False
        try:
            text = self._render({"messages": [_USER.as_dict(), {"role": "assistant", "content": parts}]})
        except FormatError:
            return False
        return f"[THINK]{_MARK}" in text

    @cached_property
    def _has_developer(self) -> bool:
        """Whether the template renders a developer message, even after a system message."""
        if not re.search("[\"']developer[\"']", self._source):
            return False
        return _MARK in (self._probe(Message("system", "Hm."), Message("developer", _MARK), _USER) or "")

    @cached_property
    def _drops_later_system(self) -> bool:
        text = self._probe(Message("system", "Hm."), _USER, _ANSWER, Message("system", _MARK), _USER)
        return text is not None and _MARK not in text

    def _instructions(self, messages: list[Message]) -> list[Message]:
        """Turn developer messages into system messages, unless the template knows the developer role."""
        if all(message.role != "developer" for message in messages) or self._has_developer:
            return messages
        converted: list[Message] = []
        groups = itertools.groupby(messages, lambda message: message.role in ("system", "developer"))
        for is_instruction, group in groups:
            if is_instruction:  # consecutive instructions become one system message
                converted.append(Message("system", "\n\n".join(message.content for message in group)))
            else:
                converted.extend(group)
        return converted

    def _drops_role(self, role: str) -> bool:
        """Return whether the template silently omits a message with this role."""
        text = self._probe(_USER, Message(role, _MARK))
        return _MARK not in text if text else False

    def _check_roles(self, messages: Sequence[Message]) -> None:
        """Raise ``ChatError`` if the template would omit a later system message, or an unusual role."""
        has_later_system = any(message.role == "system" for message in messages[1:])
        dropped_roles = ["system"] if has_later_system and self._drops_later_system else []
        unusual_roles = sorted({message.role for message in messages} - set(ROLES))
        dropped_roles += [role for role in unusual_roles if self._drops_role(role)]
        if dropped_roles:
            raise ChatError(
                "the model's chat template would drop a message",
                reason="roles",
                where="messages",
                expected="one system message at the beginning, then user, assistant and tool",
                got=f"the role {dropped_roles[0]}",
            )

    def _checked_form(self, messages: Sequence[Message]) -> _CallForm:
        """Return the call form to use, or raise ``ChatError`` if a call or result would be dropped."""
        max_calls = max(len(message.tool_calls) for message in messages)
        if max_calls and self._call_form is None:
            raise _unsupported("tool_calls")
        if max_calls > 1 and not self._has_parallel_calls:
            raise _unsupported("several tool_calls in a message", fix="put each call in a separate message")
        has_results = any(message.role == "tool" for message in messages)
        if has_results and self._drops_results:
            raise _unsupported("tool results")
        form = (self._call_form if max_calls else None) or _CallForm()
        if form.null_content and any(message.tool_calls and message.content for message in messages):
            raise _unsupported(
                "both content and tool_calls in a message", fix="leave the content of that message empty"
            )
        return form

    def _fitted(self, message: Message) -> Message:
        """Move a message's content into its reasoning, if the template refuses a call with both."""
        if message.tool_calls and message.content and message.reasoning and self._refuses_text_with_reasoning:
            return replace(message, content="", reasoning=f"{message.reasoning}\n\n{message.content}")
        return message

    def _dict(self, message: Message, form: _CallForm) -> dict[str, Any]:
        """Convert a message to the mapping that the template reads, with its calls in the given form."""
        fields = message.as_dict()
        if message.tool_calls and form.in_content:
            calls = [_json(call["function"]) for call in fields.pop("tool_calls")]
            lines = [message.content, *(f"<tool_call>\n{call}\n</tool_call>" for call in calls)]
            fields["content"] = "\n".join(filter(None, lines))
        for call in fields.get("tool_calls", ()):
            call["id"] = short_id(call["id"]) if form.short_ids else call["id"]
            if form.text_arguments:
                call["function"]["arguments"] = _json(call["function"]["arguments"])
        if message.tool_call_id and form.short_ids:
            fields["tool_call_id"] = short_id(message.tool_call_id)
        if message.tool_calls and form.null_content:
            fields["content"] = None
        if message.reasoning and self._has_thinking_parts:
            thinking = {"type": "thinking", "thinking": fields.pop("reasoning_content")}
            fields["content"] = [thinking, {"type": "text", "text": message.content}]
        elif message.reasoning:
            fields |= dict.fromkeys(REASONING_KEYS, message.reasoning)
        return fields


def keeps_prefixes(chat: Chat) -> bool:
    """Return whether ``Dialect`` converts the messages up to any answer as it does in the whole conversation.

    A developer message makes all consecutive instructions merge, and a call may shorten all results' ids.
    """
    has_developer = any(message.role == "developer" for message in chat.messages)
    merging_roles = ("system", "developer") if has_developer else ()
    has_answer = False
    has_call = False
    for message in chat.messages:
        if (message.role in merging_roles and has_answer) or (message.tool_call_id and not has_call):
            return False
        has_answer |= message.role == "assistant"
        has_call |= bool(message.tool_calls)
    return True


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)


def _drop_nulls(tool: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a tool without a null description or null parameters. Tables store absent keys as null."""
    absent = [key for key in ("description", "parameters") if tool["function"].get(key) is None]
    return {**tool, "function": {key: value for key, value in tool["function"].items() if key not in absent}}


def _complete(tool: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a tool with a description and parameters, which many templates require but OpenAI does not."""
    function = dict(tool["function"])
    function["description"] = function.get("description") or ""
    function["parameters"] = function.get("parameters") or {"type": "object", "properties": {}}
    return {**tool, "function": function}


def _with_tools_as_text(messages: list[Message], tools: Sequence[Mapping[str, Any]]) -> list[Message]:
    """List tools in the system message, for templates that render calls and no tools, such as DeepSeek's."""
    text = "\n".join([_TOOLS_TEXT, *(_json(tool["function"]) for tool in tools)])
    if messages[0].role != "system":
        return [Message("system", text), *messages]
    return [replace(messages[0], content=f"{messages[0].content}\n\n{text}"), *messages[1:]]


def _unsupported(part: str, fix: str = "") -> ChatError:
    return ChatError(
        f"the model's chat template cannot express {part}",
        reason="template_without_tools",
        where="chat_template",
        got=f"a conversation with {part}",
        fix=fix or "use a model that supports tools, or fine-tune this one with a chat template that does",
    )
