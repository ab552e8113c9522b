"""Tokenize and validate the prompts of API requests.

A client that sends a raw prompt writes the model's format itself, so special tokens in a raw prompt are
encoded as special tokens. In chat messages and documents they stay plain text (see ``tokens.prompts``).
"""

import functools
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from tokenmill.errors import ContextLengthError, InputError
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.chat.template import chat_encoder
from tokenmill.tokens.prompts import check_text_length
from tokenmill.tokens.tokenizer import Tokenizer

_END_MARK = "tokenmill_final_message_ends_here"
"""A marker that is appended to the last message, to find its end in the rendered chat."""


@functools.lru_cache(maxsize=2)
def _backend(tokenizer: Tokenizer) -> Any:
    """Return the tokenizer's backend, which is cached so that requests share it."""
    return tokenizer.backend()


def raw_ids(tokenizer: Tokenizer, text: str, max_tokens: int, *, adds_begin: bool = True) -> tuple[int, ...]:
    """Tokenize a raw prompt, encoding special tokens in it as special tokens.

    Raises the errors of ``check_text_length``.
    """
    check_text_length(tokenizer, text, max_tokens)
    [encoding] = _backend(tokenizer).encode_batch_fast([text], add_special_tokens=False)  # releases the GIL
    return (*(tokenizer.special.begin if adds_begin else ()), *encoding.ids)


def encode_raw_spans(tokenizer: Tokenizer, text: str, max_tokens: int) -> list[tuple[int, tuple[int, int]]]:
    """Tokenize a raw prompt without a BOS token, and return each id with its range of characters.

    Raises:
        ContextLengthError: the text has more than ``max_tokens`` tokens.
    """
    check_text_length(tokenizer, text, max_tokens)
    [encoding] = _backend(tokenizer).encode_batch([text], add_special_tokens=False)  # releases the GIL
    if len(encoding) > max_tokens:
        raise ContextLengthError(
            "a text is too long to tokenize",
            expected=f"at most {max_tokens} tokens",
            got=f"{len(encoding)} tokens",
            fix="send it in parts",
        )
    return list(zip(encoding.ids, encoding.offsets, strict=True))


def unprompted_ids(tokenizer: Tokenizer, chat: Chat, max_tokens: int, *, is_open: bool) -> tuple[int, ...]:
    """Tokenize a conversation that is rendered without a generation prompt.

    Raises the errors of ``unprompted_text`` and ``check_text_length``.
    """
    encoder = chat_encoder(tokenizer)
    text = unprompted_text(tokenizer, chat, is_open=is_open)
    check_text_length(tokenizer, encoder.plain(text), max_tokens)
    return tuple(encoder.ids(text))


def unprompted_text(tokenizer: Tokenizer, chat: Chat, *, is_open: bool) -> str:
    """Render a conversation without a generation prompt.

    With ``is_open``, the text stops at the end of the last message's content, so that the model continues
    that message.

    Raises:
        InputError: the last message cannot be continued. The errors of ``prompt_ids`` apply too.
    """
    encoder = chat_encoder(tokenizer)
    last = chat.messages[-1]
    if is_open:
        chat = chat.first(-1).then(replace(last, content=f"{last.content}{_END_MARK} "))
    text = encoder.render(chat, is_prompt=False)
    if is_open:
        text, mark, rest = text.rpartition(_END_MARK)
        if not mark or last.tool_calls:
            raise InputError(
                "the last message cannot be continued",
                where="continue_final_message",
                expected="a message without tool calls, whose content the chat template renders",
            )
        # If the space after the marker is gone, the template trims messages, so trim this one too.
        text = text if rest.startswith(" ") else text.rstrip()
    return text


def check_context(num_tokens: int, max_tokens: int, where: str) -> None:
    """Raise ContextLengthError if a prompt leaves no room for a new token."""
    if num_tokens >= max_tokens:
        raise ContextLengthError(
            "a prompt is longer than the model's limit, or leaves no room for a new token",
            where=where,
            expected=f"at most {max_tokens - 1} tokens",
            got=f"{num_tokens} tokens",
            fix="shorten the prompt",
        )


def check_token_ids(ids: Iterable[int], vocab_size: int, where: str) -> None:
    """Raise InputError for an id outside the vocabulary."""
    for token in ids:
        if not 0 <= token < vocab_size:
            raise InputError(
                "a token id is not in the model's vocabulary",
                where=where,
                expected=f"from 0 to {vocab_size - 1}",
                got=f"{token!r:.100}",
            )
