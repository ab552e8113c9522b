"""Convert conversations and replies to the JSON of OpenAI's API, for servers, clients and batch files."""

import json
from collections.abc import Mapping
from typing import Any

from tokenmill.tokens.chat.messages import Chat, ChatError, Message, linked, short_id
from tokenmill.tokens.chat.parsing import reads_calls
from tokenmill.tokens.tokenizer import Tokenizer

_REASONS = {"eos_token": "stop", "stop": "stop", "length": "length"}


def openai_message(message: Message, name: str) -> dict[str, Any]:
    """Return the OpenAI fields of an assistant message. The ids of its calls are derived from ``name``.

    The reasoning is given under vLLM's name and under DeepSeek's, since clients know one or the other.
    """
    fields: dict[str, Any] = {"content": message.content or (None if message.tool_calls else "")}
    if message.reasoning:
        fields |= {"reasoning": message.reasoning, "reasoning_content": message.reasoning}
    if message.tool_calls:
        fields["tool_calls"] = [
            {
                "id": short_id(f"{name}/{number}"),
                "type": "function",
                "function": {"name": call.name, "arguments": _json(dict(call.arguments))},
            }
            for number, call in enumerate(message.tool_calls)
        ]
    return fields


def openai_request(chat: Chat, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the OpenAI request fields for a conversation.

    The conversation's own template options override ``options``.
    """
    messages = [message.as_dict() for message in linked(chat.messages)]
    for message in messages:
        for call in message.get("tool_calls", ()):
            call["function"]["arguments"] = _json(call["function"]["arguments"])
    optional_fields = {"tools": list(chat.tools), "chat_template_kwargs": {**options, **chat.options}}
    return {"messages": messages} | {key: value for key, value in optional_fields.items() if value}


def finish_reason(reason: str, *, has_calls: bool = False) -> str | None:
    """Return OpenAI's ``finish_reason`` for the engine's reason, or None if the sequence is unfinished."""
    return "tool_calls" if has_calls and _REASONS.get(reason) == "stop" else _REASONS.get(reason)


def check_calls_are_read(tokenizer: Tokenizer, other_fix: str = 'send "tool_choice": "none"') -> None:
    """Raise ChatError if the model's calls would be returned as plain text."""
    if not reads_calls(tokenizer):
        raise ChatError(
            "the format of this model's tool calls is unknown",
            reason="unknown_calls",
            where="tools",
            expected="the format of Qwen, Hermes, GLM, Llama 3, Mistral, DeepSeek, gpt-oss, Olmo 3 or LFM2",
            fix=f"describe it as response_template in the model's tokenizer_config.json, or {other_fix}",
        )


def _json(value: Any) -> str:
    """Return a value as JSON text, with any lone surrogate that a model wrote kept as an escape."""
    return json.dumps(value, ensure_ascii=False).encode(errors="backslashreplace").decode()
