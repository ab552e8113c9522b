"""Encode prompts, either plain texts or conversations, as token ids.

    text ──────────► BOS token, if the tokenizer adds one ──► token ids
    conversation ──► the model's chat template ─────────────► token ids, with the template's special tokens

A conversation is a ``Chat``, or a list of messages as ``Chat.read`` takes them. Special tokens that occur in
a text or in a message are encoded as plain text, so that a user cannot forge another role's turn.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill.errors import ContextLengthError, InputError
from tokenmill.tokens.chat.messages import Chat, Message
from tokenmill.tokens.chat.template import chat_encoder
from tokenmill.tokens.tokenizer import Tokenizer

Conversation = Sequence[Mapping[str, Any]]
_PIECE_CHARS = 1 << 15
"""The number of characters that the length check encodes at a time."""


def prompt_ids(
    tokenizer: Tokenizer, prompt: str | Conversation | Chat, *, max_tokens: int = 0
) -> tuple[int, ...]:
    """Encode a text or a conversation as a prompt of at least one token.

    An empty text is encoded as the start of a new document.

    Raises:
        ContextLengthError: the prompt is far longer than ``max_tokens``, as in ``check_text_length``.
        ConfigError: the model has no chat template.
        InputError: a text is not Unicode, a message is malformed, or the template would leave it out.
        FormatError: the chat template fails.
        MissingExtraError: the package jinja2 is not installed.
    """
    if isinstance(prompt, str):
        _check_unicode(prompt)
        check_text_length(tokenizer, prompt, max_tokens)
        return text_ids(tokenizer, tokenizer.encode(prompt)) or tokenizer.special.prefix
    encoder = chat_encoder(tokenizer)
    text = encoder.render(_as_chat(prompt))
    _check_unicode(text)
    _check_length_in_slices(encoder.ids, text, max_tokens)
    return tuple(encoder.ids(text))


def _check_unicode(text: str) -> None:
    """Raise ``InputError`` if a text has lone surrogates.

    Python produces these when a terminal or a pipe sends bytes that are not UTF-8.
    """
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise InputError(
            "a prompt is not valid Unicode",
            where="prompt",
            got=repr(text[max(error.start - 10, 0) : error.start + 1]),
            fix="set the terminal to UTF-8, or convert the text, as with iconv -f latin1 -t utf-8",
        ) from error


def check_text_length(tokenizer: Tokenizer, text: str, max_tokens: int) -> None:
    """Raise ``ContextLengthError`` if a text is far longer than ``max_tokens`` (0 means no limit).

    The text is encoded in slices until the limit is clearly exceeded, which bounds time and memory. A text
    that passes may still be too long.
    """
    _check_length_in_slices(tokenizer.encode, text, max_tokens)


def _check_length_in_slices(encode: Callable[[str], Sequence[int]], text: str, max_tokens: int) -> None:
    """Encode a long text slice by slice, and raise ``ContextLengthError`` at twice ``max_tokens``."""
    is_short = len(text) <= max(_PIECE_CHARS, 8 * max_tokens)
    if not max_tokens or is_short:
        return
    num_tokens = 0
    for start in range(0, len(text), _PIECE_CHARS):
        num_tokens += len(encode(text[start : start + _PIECE_CHARS]))
        if num_tokens > 2 * max_tokens:  # a margin, since the slices have more tokens than the whole text
            raise ContextLengthError(
                "a prompt is longer than the model's limit",
                where="prompt",
                expected=f"at most {max_tokens - 1} tokens",
                got=f"{len(text):,} characters, whose first part alone has {num_tokens:,} tokens",
                fix="shorten the prompt",
            )


def conversation_ids(tokenizer: Tokenizer, messages: Conversation | Chat) -> tuple[int, ...]:
    """Encode a finished conversation, without a generation prompt.

    Raises the same errors as ``prompt_ids``.
    """
    encoder = chat_encoder(tokenizer)
    return tuple(encoder.ids(encoder.render(_as_chat(messages), is_prompt=False)))


def text_ids(tokenizer: Tokenizer, ids: Sequence[int]) -> tuple[int, ...]:
    """Return ``ids`` with the tokenizer's BOS ids prepended."""
    return (*tokenizer.special.begin, *ids)


def templated_message(tokenizer: Tokenizer, text: str) -> str:
    """Render one user message and the generation prompt with the chat template.

    ``templated_ids`` encodes the result. Raises the same errors as ``prompt_ids``.
    """
    return chat_encoder(tokenizer).render(Chat((Message("user", text),)))


def templated_ids(tokenizer: Tokenizer, text: str) -> tuple[int, ...]:
    """Encode the text from ``templated_message``, which may be truncated or followed by an answer."""
    return tuple(chat_encoder(tokenizer).ids(text))


def _as_chat(messages: Conversation | Chat) -> Chat:
    return messages if isinstance(messages, Chat) else Chat.read(list(messages), any_role=True)
