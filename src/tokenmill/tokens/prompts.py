"""From a prompt to token ids: the one place that says what a text or a conversation means to a model.

    text ──────────► begin token, if the tokenizer adds one ─► its tokens
    conversation ──► the model's chat template ──────────────► its tokens, the template's special ones as such

A conversation is a list of messages with ``role`` and ``content``. Templates are Jinja, run in a sandbox with
the names that transformers offers (``chat_template_utils.py``). Special tokens that occur in a text or in a
message stay the letters that they are made of, so that no user can speak for another.
"""

import datetime
import functools
import json
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.errors import ConfigError, FormatError, InputError, MissingExtraError
from tokenmill.tokens.tokenizer import Tokenizer

Conversation = Sequence[Mapping[str, str]]
_SPOKEN, _MEANT = "\ufdd0", "\ufdd1"
"""Characters that Unicode keeps for use within programs: they enclose the number of a special token that a
message spells, and of one that the template means."""


def prompt_ids(tokenizer: Tokenizer, prompt: str | Conversation) -> tuple[int, ...]:
    """Ids of a prompt, at least one.

    Args:
        tokenizer: that of the model.
        prompt: a text, or messages with ``role`` and ``content``; an empty text begins a new document.

    Raises:
        ConfigError: a message lacks a value, or the model has no chat template.
        InputError: a message holds a character that no text has.
        FormatError: the chat template fails.
        MissingExtraError: the package jinja2 is not installed.
    """
    if isinstance(prompt, str):
        return text_ids(tokenizer, tokenizer.encode(prompt)) or tokenizer.special.prefix
    return tuple(_conversations(tokenizer).encode(prompt))


def conversation_ids(tokenizer: Tokenizer, messages: Conversation) -> tuple[int, ...]:
    """Ids of a finished conversation, in which no answer is begun; raises what ``prompt_ids`` raises."""
    encoder = _conversations(tokenizer)
    return tuple(encoder.ids(encoder.render(messages, is_prompt=False)))


def text_ids(tokenizer: Tokenizer, ids: Sequence[int]) -> tuple[int, ...]:
    """Ids of a text behind those that the model's tokenizer puts before every text."""
    return (*tokenizer.special.begin, *ids)


def templated_message(tokenizer: Tokenizer, text: str) -> str:
    """A user's message by the chat template, up to where the model answers, for ``templated_ids``.

    Raises what ``prompt_ids`` raises.
    """
    return _conversations(tokenizer).render([{"role": "user", "content": text}])


def templated_ids(tokenizer: Tokenizer, text: str) -> tuple[int, ...]:
    """Ids of what ``templated_message`` gave, whole or cut, with or without an answer behind it."""
    return tuple(_conversations(tokenizer).ids(text))


class _Conversations:
    """Encoder of conversations: a copy of the tokenizer that knows special tokens by other names.

    So those of the template become ids, and the same letters within a message do not.
    """

    def __init__(self, tokenizer: Tokenizer) -> None:
        import tokenizers

        self._special = tokenizer.special
        self._encoder = tokenizers.Tokenizer.from_str(tokenizer.data.decode())
        self._encoder.encode_special_tokens = True
        known = self._encoder.get_added_tokens_decoder()
        self._text_of = {place: token.content for place, token in known.items()}
        places = [place for place, token in known.items() if token.special]
        # a token may hold another one
        self._places = sorted(places, key=lambda place: len(self._text_of[place]), reverse=True)
        self._encoder.add_tokens(
            [
                tokenizers.AddedToken(
                    _enclosed(_MEANT, place),
                    normalized=False,
                    lstrip=known[place].lstrip,
                    rstrip=known[place].rstrip,
                )
                for place in places
            ]
        )
        self._meant = {self._encoder.token_to_id(_enclosed(_MEANT, place)): place for place in places}

    def encode(self, messages: Conversation) -> list[int]:
        """Ids of a conversation, up to where the model answers."""
        return self.ids(self.render(messages))

    def render(self, messages: Conversation, *, is_prompt: bool = True) -> str:
        """A conversation as text, in which the template's special tokens have names of their own."""
        if not messages:
            raise ConfigError("a conversation without messages", where="prompts")
        text = self._templated([self._checked(message) for message in messages], is_prompt)
        for place in self._places:
            text = text.replace(self._text_of[place], _enclosed(_MEANT, place))
        for place in self._places:
            text = text.replace(_enclosed(_SPOKEN, place), self._text_of[place])
        return text

    def ids(self, text: str) -> list[int]:
        """Ids of a text that ``render`` made."""
        ids = self._encoder.encode(text, add_special_tokens=False).ids
        return [self._meant.get(each, each) for each in ids]

    def _checked(self, message: Mapping[str, str]) -> dict[str, str]:
        """A message without the letters of special tokens."""
        if set(message) != {"role", "content"}:
            raise ConfigError(
                "a message needs a role and a content, and nothing else",
                where="prompts",
                expected="{role: user, content: TEXT}",
                got=", ".join(message) or "an empty mapping",
            )
        return {key: self._shielded(value) for key, value in message.items()}

    def _shielded(self, text: str) -> str:
        if _SPOKEN in text or _MEANT in text:
            raise InputError("a message holds a character that no text has", where="prompts", got=text[:80])
        for place in self._places:
            text = text.replace(self._text_of[place], _enclosed(_SPOKEN, place))
        return text

    def _templated(self, messages: Sequence[Mapping[str, str]], is_prompt: bool) -> str:
        template = _compiled(self._special.chat_template)
        named = {"bos_token": self._special.begin_id, "eos_token": self._special.end_id}
        known = {name: self._text_of[place] for name, place in named.items() if place in self._text_of}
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
def _conversations(tokenizer: Tokenizer) -> _Conversations:
    if not tokenizer.special.chat_template:
        raise ConfigError(
            "the model has no chat template, so it cannot read a conversation",
            where="prompts",
            expected="chat_template in the tokenizer_config.json beside its tokenizer.json",
            fix="give a text as the prompt, or take a model that is made for conversations",
        )
    return _Conversations(tokenizer)


def _enclosed(mark: str, place: int) -> str:
    return f"{mark}{place}{mark}"


@functools.lru_cache(maxsize=8)
def _compiled(source: str) -> Any:
    """The template, with what transformers offers to templates."""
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
    """The block ``generation``, which marks what the assistant says; here it only shows its content."""
    import jinja2.ext

    class Generation(jinja2.ext.Extension):  # type: ignore[misc]
        tags = frozenset({"generation"})

        def parse(self, parser: Any) -> Any:
            next(parser.stream)
            return parser.parse_statements(("name:endgeneration",), drop_needle=True)

    return Generation
