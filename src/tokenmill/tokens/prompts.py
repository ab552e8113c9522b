"""Encoding of prompts, plain texts or conversations, to token ids.

    text ──────────► begin token, if the tokenizer adds one ─► its tokens
    conversation ──► the model's chat template ──────────────► its tokens, the template's special ones as such

A conversation is a list of messages with ``role`` and ``content``. Templates are Jinja, run in a sandbox with
the names that transformers offers (``chat_template_utils.py``). Special tokens that occur in a text or in a
message are encoded as plain text, so that a user cannot forge another role's turn.
"""

import datetime
import functools
import json
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.errors import ConfigError, FormatError, InputError, MissingExtraError
from tokenmill.tokens.tokenizer import Tokenizer

Conversation = Sequence[Mapping[str, str]]
_LITERAL, _CONTROL = "\ufdd0", "\ufdd1"
"""Unicode noncharacters that enclose the id of a special token: one spelled in a message, and one emitted by
the template."""


def prompt_ids(tokenizer: Tokenizer, prompt: str | Conversation) -> tuple[int, ...]:
    """Ids of a text or a conversation, at least one: an empty text begins a new document.

    Raises:
        ConfigError: a message lacks a value, or the model has no chat template.
        InputError: a message holds a reserved noncharacter.
        FormatError: the chat template fails.
        MissingExtraError: the package jinja2 is not installed.
    """
    if isinstance(prompt, str):
        return text_ids(tokenizer, tokenizer.encode(prompt)) or tokenizer.special.prefix
    encoder = _chat_encoder(tokenizer)
    return tuple(encoder.ids(encoder.render(prompt)))


def conversation_ids(tokenizer: Tokenizer, messages: Conversation) -> tuple[int, ...]:
    """Ids of a finished conversation, without a generation prompt; raises what ``prompt_ids`` raises."""
    encoder = _chat_encoder(tokenizer)
    return tuple(encoder.ids(encoder.render(messages, is_prompt=False)))


def text_ids(tokenizer: Tokenizer, ids: Sequence[int]) -> tuple[int, ...]:
    """Prepend the tokenizer's begin ids."""
    return (*tokenizer.special.begin, *ids)


def templated_message(tokenizer: Tokenizer, text: str) -> str:
    """A user message rendered by the chat template with a generation prompt, for ``templated_ids``.

    Raises what ``prompt_ids`` raises.
    """
    return _chat_encoder(tokenizer).render([{"role": "user", "content": text}])


def templated_ids(tokenizer: Tokenizer, text: str) -> tuple[int, ...]:
    """Ids of a ``templated_message``, possibly truncated or followed by an answer."""
    return tuple(_chat_encoder(tokenizer).ids(text))


class _ChatEncoder:
    """Encoder of conversations: a copy of the tokenizer with placeholders for special tokens.

    The template's special tokens become ids, while the same text within a message does not.
    """

    def __init__(self, tokenizer: Tokenizer) -> None:
        import tokenizers

        self._special = tokenizer.special
        self._encoder = tokenizers.Tokenizer.from_str(tokenizer.data.decode())
        self._encoder.encode_special_tokens = True
        known = self._encoder.get_added_tokens_decoder()
        self._text_of = {token_id: token.content for token_id, token in known.items()}
        special_ids = [token_id for token_id, token in known.items() if token.special]
        # a token may contain another one
        self._special_ids = sorted(
            special_ids, key=lambda token_id: len(self._text_of[token_id]), reverse=True
        )
        self._encoder.add_tokens(
            [
                tokenizers.AddedToken(
                    _placeholder(_CONTROL, token_id),
                    normalized=False,
                    lstrip=known[token_id].lstrip,
                    rstrip=known[token_id].rstrip,
                )
                for token_id in special_ids
            ]
        )
        self._original_ids = {
            self._encoder.token_to_id(_placeholder(_CONTROL, token_id)): token_id for token_id in special_ids
        }

    def render(self, messages: Conversation, *, is_prompt: bool = True) -> str:
        """A conversation as text, with placeholders for the template's special tokens."""
        if not messages:
            raise ConfigError("a conversation without messages", where="prompts")
        text = self._apply_template([self._escape_message(message) for message in messages], is_prompt)
        for token_id in self._special_ids:
            text = text.replace(self._text_of[token_id], _placeholder(_CONTROL, token_id))
        for token_id in self._special_ids:
            text = text.replace(_placeholder(_LITERAL, token_id), self._text_of[token_id])
        return text

    def ids(self, text: str) -> list[int]:
        """Ids of a text that ``render`` made."""
        ids = self._encoder.encode(text, add_special_tokens=False).ids
        return [self._original_ids.get(each, each) for each in ids]

    def _escape_message(self, message: Mapping[str, str]) -> dict[str, str]:
        """Validate a message and escape the special tokens in it."""
        if set(message) != {"role", "content"}:
            raise ConfigError(
                "a message needs a role and a content, and nothing else",
                where="prompts",
                expected="{role: user, content: TEXT}",
                got=", ".join(message) or "an empty mapping",
            )
        return {key: self._escape(value) for key, value in message.items()}

    def _escape(self, text: str) -> str:
        if _LITERAL in text or _CONTROL in text:
            raise InputError(
                "a message contains a reserved Unicode noncharacter", where="prompts", got=text[:80]
            )
        for token_id in self._special_ids:
            text = text.replace(self._text_of[token_id], _placeholder(_LITERAL, token_id))
        return text

    def _apply_template(self, messages: Sequence[Mapping[str, str]], is_prompt: bool) -> str:
        template = _compile_template(self._special.chat_template)
        named = {"bos_token": self._special.begin_id, "eos_token": self._special.end_id}
        known = {
            name: self._text_of[token_id] for name, token_id in named.items() if token_id in self._text_of
        }
        try:
            return str(template.render(messages=messages, add_generation_prompt=is_prompt, **known))
        except Exception as error:  # a template may raise anything
            raise FormatError(
                "the model's chat template fails on this conversation",
                where="chat_template",
                got=f"{type(error).__name__}: {error}",
                fix="see which roles the template accepts, and in which order",
            ) from error


@functools.lru_cache(maxsize=2)
def _chat_encoder(tokenizer: Tokenizer) -> _ChatEncoder:
    if not tokenizer.special.chat_template:
        raise ConfigError(
            "the model has no chat template, so it cannot read a conversation",
            where="prompts",
            expected="chat_template in the tokenizer_config.json beside its tokenizer.json",
            fix="give a text as the prompt, or take a model that is made for conversations",
        )
    return _ChatEncoder(tokenizer)


def _placeholder(mark: str, token_id: int) -> str:
    return f"{mark}{token_id}{mark}"


@functools.lru_cache(maxsize=8)
def _compile_template(source: str) -> Any:
    """Compile a template with the helpers that transformers provides."""
    try:
        import jinja2
        import jinja2.sandbox
    except ImportError as error:
        raise MissingExtraError.of("jinja2", "train", "chat templates") from error

    def fail(message: str) -> None:
        raise jinja2.TemplateError(message)

    def to_json(value: Any, *, ensure_ascii: bool = False, **options: Any) -> str:
        return json.dumps(value, ensure_ascii=ensure_ascii, **options)  # Jinja's own escapes HTML

    environment = jinja2.sandbox.ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols", _generation(jinja2)]
    )
    environment.filters["tojson"] = to_json
    environment.globals |= {
        "raise_exception": fail,
        "strftime_now": lambda form: datetime.datetime.now().astimezone().strftime(form),
    }
    try:
        return environment.from_string(source)
    except jinja2.TemplateError as error:
        raise FormatError(
            "the model's chat template is damaged", where="chat_template", got=str(error)
        ) from error


def _generation(jinja2: Any) -> Any:
    """The ``generation`` block, which marks assistant output; here it only renders its content."""
    import jinja2.ext

    class Generation(jinja2.ext.Extension):  # type: ignore[misc]
        tags = frozenset({"generation"})

        def parse(self, parser: Any) -> Any:
            next(parser.stream)
            return parser.parse_statements(("name:endgeneration",), drop_needle=True)

    return Generation
