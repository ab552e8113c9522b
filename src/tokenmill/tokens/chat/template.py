"""Render a conversation with a model's chat template, and encode it as token ids.

Templates are Jinja, and run in a sandbox with the helpers that transformers provides
(``chat_template_utils.py``). ``dialect`` first puts the messages into the form that the template reads.

Special tokens that occur in a message, a tool or an option are encoded as plain text, so that a user cannot
forge another role's turn. To tell the two apart, such text is hidden behind placeholders while the template
runs. The special tokens that the template itself writes then become *control placeholders*, and only those
are encoded as special ids.
"""

import datetime
import functools
import json
import re
from collections.abc import Mapping
from typing import Any

from tokenmill.errors import ConfigError, FormatError, InputError, MissingExtraError
from tokenmill.tokens.chat.dialect import Dialect
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.tokenizer import Tokenizer

# These Unicode noncharacters enclose the id of a special token to form a placeholder.
_LITERAL = "\ufdd0"  # for a token whose text occurs in a message
_CONTROL = "\ufdd1"  # for a token that the template wrote
_ESCAPED = re.compile(r"(\ufdd0|\\ufdd0)(\d+)\1")
"""Matches a ``_LITERAL`` placeholder, even after ``tojson(ensure_ascii=true)`` has escaped it."""
GENERATION_MARK = f"{_CONTROL}generation{_CONTROL}"
_MARK_VARIABLE = "_generation_mark"


class ChatEncoder:
    """Renders and encodes conversations, using a copy of the tokenizer that knows the placeholders.

    The template's special tokens become special ids, while the same text within a message does not.

    Attributes:
        added: the id of each of the tokenizer's added tokens, by its text.
    """

    def __init__(self, tokenizer: Tokenizer) -> None:
        import tokenizers

        self._special = tokenizer.special
        self._defaults = tokenizer.prompt_defaults
        self._clock = {"strftime_now": tokenizer.template_time.strftime} if tokenizer.template_time else {}
        self._encoder = tokenizer.backend()
        self._encoder.encode_special_tokens = True
        added_tokens = self._encoder.get_added_tokens_decoder()
        self._text_of = {token_id: token.content for token_id, token in added_tokens.items()}
        self.added: dict[str, int] = {text: token_id for token_id, text in self._text_of.items()}
        special_ids = [token_id for token_id, token in added_tokens.items() if token.special]
        # Match the longest tokens first, because a token may contain another one.
        texts = sorted((self._text_of[token_id] for token_id in special_ids), key=len, reverse=True)
        self._special_texts = re.compile("|".join(map(re.escape, texts)) or "(?!)")
        # Add each special token's control placeholder as an ordinary added token. ``ids`` maps it back.
        self._encoder.add_tokens(
            [
                tokenizers.AddedToken(
                    _placeholder(_CONTROL, token_id),
                    normalized=False,
                    lstrip=added_tokens[token_id].lstrip,
                    rstrip=added_tokens[token_id].rstrip,
                )
                for token_id in special_ids
            ]
        )
        self._original_ids = {
            self._encoder.token_to_id(_placeholder(_CONTROL, token_id)): token_id for token_id in special_ids
        }
        self._dialects = {
            source: Dialect(source, functools.partial(self._apply, source))
            for source in (self._special.chat_template, self._special.tool_template)
        }

    def render(self, chat: Chat, *, is_prompt: bool = True, is_marked: bool = False) -> str:
        """Render a conversation as text, with placeholders for the template's special tokens.

        With ``is_prompt``, the text ends with the generation prompt. With ``is_marked``, a
        ``GENERATION_MARK`` is written before and after each ``generation`` block.

        Raises:
            ChatError: the template would leave out a part of the conversation.
            InputError: a text holds a reserved noncharacter.
            FormatError: the template fails.
        """
        if self._defaults:
            chat = self._defaults.apply(chat)
        uses_tool_template = chat.tools and self._special.tool_template
        source = self._special.tool_template if uses_tool_template else self._special.chat_template
        variables = self._escape(self._dialects[source].variables(chat))
        variables[_MARK_VARIABLE] = GENERATION_MARK if is_marked else ""
        text = self.control(self._apply(source, {**variables, "add_generation_prompt": is_prompt}))
        return _ESCAPED.sub(lambda match: self._text_of.get(int(match[2]), match[0]), text)

    def control(self, text: str) -> str:
        """Replace the special tokens in a text with placeholders that ``ids`` encodes as those tokens."""
        return self._special_texts.sub(lambda match: _placeholder(_CONTROL, self.added[match[0]]), text)

    def plain(self, text: str) -> str:
        """Replace the placeholders in a rendered text with the text of their special tokens."""
        return re.sub(f"{_CONTROL}(\\d+){_CONTROL}", lambda match: self._text_of[int(match[1])], text)

    def ids(self, text: str) -> list[int]:
        """Encode a text that ``render`` returned."""
        # Unlike encode, encode_batch_fast releases the GIL, so a server's other threads keep running.
        ids = self._encoder.encode_batch_fast([text], add_special_tokens=False)[0].ids
        return [self._original_ids.get(token_id, token_id) for token_id in ids]

    def token_ends(self, text: str) -> list[int]:
        """Return the character offset at which each token of a rendered text ends."""
        return [end for _, end in self._encoder.encode(text, add_special_tokens=False).offsets]

    def _escape(self, value: Any) -> Any:
        """Return a JSON value in whose strings special tokens are replaced with literal placeholders."""
        if isinstance(value, Mapping):
            return {self._escape(key): self._escape(item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [self._escape(item) for item in value]
        if not isinstance(value, str):
            return value
        if _LITERAL in value or _CONTROL in value:
            raise InputError(
                "a message contains a reserved Unicode noncharacter", where="prompts", got=value[:80]
            )
        return self._special_texts.sub(lambda match: _placeholder(_LITERAL, self.added[match[0]]), value)

    def _apply(self, source: str, variables: Mapping[str, Any]) -> str:
        template = _compile_template(source)
        special_ids = {"bos_token": self._special.begin_id, "eos_token": self._special.end_id}
        special_texts = {
            name: self._text_of[token_id]
            for name, token_id in special_ids.items()
            if token_id in self._text_of
        }
        try:
            return str(template.render({"documents": None, **self._clock, **special_texts, **variables}))
        except Exception as error:  # a template may raise anything
            raise FormatError(
                "the model's chat template fails on this conversation",
                where="chat_template",
                got=f"{type(error).__name__}: {error}",
                fix="check which roles the chat template accepts, and in which order",
            ) from error


@functools.lru_cache(maxsize=2)
def chat_encoder(tokenizer: Tokenizer) -> ChatEncoder:
    """Return a tokenizer's cached ``ChatEncoder``, or raise ``ConfigError`` if it has no chat template."""
    if not tokenizer.special.chat_template:
        raise ConfigError(
            "the model has no chat template, so it cannot read a conversation",
            where="prompts",
            expected="chat_template in the model's tokenizer_config.json",
            fix="use a chat model, or give this model plain text to continue; "
            "for that, the recipe batch needs --as-chat false",
        )
    return ChatEncoder(tokenizer)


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
        return json.dumps(value, ensure_ascii=ensure_ascii, **options)  # Jinja's tojson would escape HTML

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
    """Return the Jinja extension for ``{% generation %}`` blocks, which mark the assistant's output.

    A block renders its content between two copies of a mark, which is empty unless the caller sets it.
    """
    import jinja2.ext

    class Generation(jinja2.ext.Extension):  # type: ignore[misc]
        tags = frozenset({"generation"})

        def parse(self, parser: Any) -> Any:
            line = next(parser.stream).lineno
            mark = jinja2.nodes.Output([jinja2.nodes.Name(_MARK_VARIABLE, "load")]).set_lineno(line)
            return [mark, *parser.parse_statements(("name:endgeneration",), drop_needle=True), mark]

    return Generation
