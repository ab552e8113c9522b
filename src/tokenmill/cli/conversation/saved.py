"""Read and write a saved chat: one line of JSON, which is also a valid row of fine-tuning data."""

import json
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from tokenmill import storage
from tokenmill.api.model_options import TextOptions
from tokenmill.errors import FormatError
from tokenmill.tokens.chat.messages import Chat

_FORM = 'one JSON object {"messages": […], "options": {…}}, or a list of messages'


def dump_conversation(chat: Chat, options: TextOptions) -> bytes:
    """Serialize a conversation and its sampling options as one line of JSON."""
    row = {
        "messages": [message.as_dict() for message in chat.messages],
        "tools": chat.tools,
        "chat_template_kwargs": chat.options,
        "options": asdict(options),
    }
    text = json.dumps({key: value for key, value in row.items() if value}, ensure_ascii=False)
    return f"{text}\n".encode(errors="backslashreplace")  # a lone surrogate becomes its escape in JSON


def read_conversation(path: str) -> tuple[Chat, Mapping[str, Any], list[str]]:
    """Read a saved chat, and return the conversation, its sampling options, and the unused keys.

    Raises:
        InputError: the file cannot be read, or a message is malformed.
        FormatError: the file does not hold a conversation.
    """
    try:
        value = json.loads(storage.read_text(path))
    except (ValueError, RecursionError) as error:
        raise FormatError(
            "the file is not a conversation", where=path, expected=_FORM, got=str(error)
        ) from error
    row = dict(value) if isinstance(value, dict) else {"messages": value}
    options = row.pop("options", None) or {}
    if not isinstance(row.get("messages"), list) or not isinstance(options, dict):
        raise FormatError("the file is not a conversation", where=path, expected=_FORM, got=f"{value!r:.100}")
    chat_fields = [row.pop(key, None) for key in ("messages", "tools", "chat_template_kwargs")]
    unused = set(row)
    chat = Chat.read(*chat_fields, unused=unused)
    return chat, options, sorted(unused)
