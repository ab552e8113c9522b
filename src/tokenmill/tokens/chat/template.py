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
import itertools
import json
import re
from collections.abc import Mapping, MutableMapping, Sequence
from typing import Any

from tokenmill.errors import ConfigError, FormatError, InputError, MissingExtraError
from tokenmill.tokens.chat.dialect import Dialect, keeps_prefixes
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.tokenizer import Tokenizer

# These Unicode noncharacters enclose the id of a special token to form a placeholder.
_LITERAL = "\ufdd0"  # for a token whose text occurs in a message
_CONTROL = "\ufdd1"  # for a token that the template wrote
_ESCAPED = re.compile(r"(\ufdd0|\\ufdd0)(\d+)\1")
"""Matches a ``_LITERAL`` placeholder, even after ``tojson(ensure_ascii=true)`` has escaped it."""
_PIECE_MARK = f"{_CONTROL}piece{_CONTROL}"
GENERATION_MARK = f"{_CONTROL}generation{_CONTROL}"
_MARK_VARIABLE = "_generation_mark"
_REPORT_VARIABLE = "_report_message"
_DICT_ATTRIBUTES = frozenset(dir(dict))


class Prefixes:
    """The rendered texts of all prefixes of one conversation.

    Args:
        pieces: the pieces of the text, as the module ``prefixes`` describes them.
        num_messages: the length of the conversation.
        min_messages: the length of the shortest prefix for which the pieces hold.

    Attributes:
        text: the whole conversation, without what the template writes after its loop.
    """

    def __init__(self, pieces: Sequence[str], num_messages: int, min_messages: int) -> None:
        head = pieces[0]
        self._last_bodies = pieces[1::4]
        self._prompt_endings = pieces[2::4]
        self._finished_endings = pieces[3::4]
        usual_bodies = pieces[4::4]
        self.text = head + "".join(usual_bodies)
        self._starts = list(itertools.accumulate(map(len, usual_bodies), initial=len(head)))
        self._num_in_head = num_messages - len(usual_bodies)
        self._min_messages = max(1, min_messages, self._num_in_head + 1)

    def find(self, count: int, *, is_prompt: bool) -> tuple[int, str] | None:
        """Return the text of the first ``count`` messages, or None if that prefix is too short to be known.

        The result ``(offset, rest)`` stands for ``self.text[:offset] + rest``.
        """
        if count < self._min_messages:
            return None
        index = count - 1 - self._num_in_head
        endings = self._prompt_endings if is_prompt else self._finished_endings
        return self._starts[index], self._last_bodies[index] + endings[index]


class ChatEncoder:
    """Renders and encodes conversations.

    The template's special tokens become special ids, while the same text within a message does not.

    Attributes:
        added: the id of each of the tokenizer's added tokens, by its text.
    """

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._special = tokenizer.special
        self._defaults = tokenizer.prompt_defaults
        self._clock = {"strftime_now": tokenizer.template_time.strftime} if tokenizer.template_time else {}
        added_tokens = tokenizer.added_tokens()
        self._text_of = {token_id: token.content for token_id, token in added_tokens.items()}
        self.added: dict[str, int] = {text: token_id for token_id, text in self._text_of.items()}
        self._special_tokens = {token_id: token for token_id, token in added_tokens.items() if token.special}
        # Match the longest tokens first, because a token may contain another one.
        texts = sorted((token.content for token in self._special_tokens.values()), key=len, reverse=True)
        self._special_texts = re.compile(f"({'|'.join(map(re.escape, texts)) or '(?!)'})")
        self._control_of = {text: _placeholder(_CONTROL, self.added[text]) for text in texts}
        numbers = "|".join(map(str, self._special_tokens)) or "(?!)"
        self._placeholders = re.compile(f"{_CONTROL}({numbers}){_CONTROL}")
        self._stripping_ids = {
            token_id for token_id, token in self._special_tokens.items() if token.lstrip or token.rstrip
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
        source, variables = self._prepare(chat)
        variables[_MARK_VARIABLE] = GENERATION_MARK if is_marked else ""
        return self._finish(self._apply(source, {**variables, "add_generation_prompt": is_prompt}))

    def render_prefixes(self, chat: Chat) -> Prefixes | None:
        """Render a conversation once, and return what ``render`` would give for each of its prefixes.

        Returns None if the template or the conversation does not allow that, or if ``render`` might fail.
        """
        if not keeps_prefixes(chat):
            return None
        # For each message that the template's head has acted on, the number of messages after it.
        reports: list[int] = []
        try:
            rewritten = _compile_for_prefixes(self._choose_source(chat))
            if rewritten is None:
                return None
            template, num_read = rewritten
            _, variables = self._prepare(chat)
            output = self._run(template, {**variables, _MARK_VARIABLE: "", _REPORT_VARIABLE: reports.append})
        except (InputError, FormatError):
            return None
        # Count from the end, because the template may get more messages, such as a default system prompt.
        max_cut = min([len(variables["messages"]) - num_read, *reports])
        raw_pieces = output.split(_PIECE_MARK)
        pieces = self._finish(output).split(_PIECE_MARK)
        if len(pieces) != len(raw_pieces):
            return None
        prefixes = Prefixes(pieces, len(chat.messages), len(chat.messages) - max_cut)
        # The template may have written the text of a special token in two pieces.
        raw_text = Prefixes(raw_pieces, len(chat.messages), 0).text
        return prefixes if prefixes.text == self._finish(raw_text) else None

    def _choose_source(self, chat: Chat) -> str:
        uses_tool_template = chat.tools and self._special.tool_template
        return self._special.tool_template if uses_tool_template else self._special.chat_template

    def _prepare(self, chat: Chat) -> tuple[str, dict[str, Any]]:
        """Return the template for a conversation, and its variables."""
        if self._defaults:
            chat = self._defaults.apply(chat)
        source = self._choose_source(chat)
        return source, self._escape(self._dialects[source].variables(chat))

    def _finish(self, output: str) -> str:
        """Turn a template's special tokens into placeholders, and restore those of the messages as text."""
        text = self.control(output)
        if _LITERAL not in text and "\\ufdd0" not in text:  # much faster than the pattern
            return text
        return _ESCAPED.sub(lambda match: self._text_of.get(int(match[2]), match[0]), text)

    def control(self, text: str) -> str:
        """Replace the special tokens in a text with placeholders that ``ids`` encodes as those tokens."""
        parts = self._special_texts.split(text)
        parts[1::2] = [self._control_of[token] for token in parts[1::2]]
        return "".join(parts)

    def plain(self, text: str) -> str:
        """Replace the placeholders in a rendered text with the text of their special tokens."""
        return self._placeholders.sub(lambda match: self._text_of[int(match[1])], text)

    def ids(self, text: str) -> list[int]:
        """Encode a text that ``render`` returned."""
        backend, original_ids = self._backend
        # Unlike encode, encode_batch_fast releases the GIL, so a server's other threads keep running.
        ids = backend.encode_batch_fast([text], add_special_tokens=False)[0].ids
        return [original_ids.get(token_id, token_id) for token_id in ids]

    def fast_ids(self, text: str) -> list[int]:
        """Return the same as ``ids``, from the tokenizer's fast encoder. A server's threads use ``ids``."""
        parts = self._placeholders.split(text)
        special_ids = list(map(int, parts[1::2]))
        if self._tokenizer.marks_first_word or not self._stripping_ids.isdisjoint(special_ids):
            return self.ids(text)  # the texts between the special tokens cannot be encoded apart
        # Each text is followed by a slot for the next special token. The last slot is not needed.
        encoded = self._tokenizer.encode_flat(parts[0::2], end=(0,))
        ids: list[int] = encoded.ids.tolist()
        for end, token_id in zip(encoded.ends.tolist(), special_ids, strict=False):
            ids[end - 1] = token_id
        return ids[:-1]

    def locate_special(self, text: str, ids: Sequence[int]) -> list[tuple[int, int, int]] | None:
        """Return each special token of a rendered text: its index in ``ids``, and its character range.

        Returns None if plain text has given a special id too, such as that of the unknown token.
        """
        indices = list(itertools.compress(itertools.count(), map(self._special_tokens.__contains__, ids)))
        matches = list(self._placeholders.finditer(text))
        if len(indices) != len(matches):
            return None
        return [(index, *match.span()) for index, match in zip(indices, matches, strict=True)]

    def token_ends(self, text: str) -> list[int]:
        """Return the character offset at which each token of a rendered text ends."""
        backend, _ = self._backend
        return [end for _, end in backend.encode(text, add_special_tokens=False).offsets]

    @functools.cached_property
    def _backend(self) -> tuple[Any, dict[int, int]]:
        """A copy of the tokenizer with the control placeholders as added tokens, and their original ids."""
        import tokenizers

        backend = self._tokenizer.backend()
        backend.encode_special_tokens = True
        placeholders = {token_id: _placeholder(_CONTROL, token_id) for token_id in self._special_tokens}
        backend.add_tokens(
            [
                tokenizers.AddedToken(
                    placeholders[token_id], normalized=False, lstrip=token.lstrip, rstrip=token.rstrip
                )
                for token_id, token in self._special_tokens.items()
            ]
        )
        return backend, {backend.token_to_id(text): token_id for token_id, text in placeholders.items()}

    def _escape(self, value: Any) -> Any:
        """Return a JSON value in whose strings special tokens are replaced with literal placeholders."""
        if not isinstance(value, str):
            if isinstance(value, dict | Mapping):  # the test for a dict is much faster
                return {self._escape(key): self._escape(item) for key, item in value.items()}
            return [self._escape(item) for item in value] if isinstance(value, list | tuple) else value
        if _LITERAL in value or _CONTROL in value:
            raise InputError(
                "a message contains a reserved Unicode noncharacter", where="prompts", got=value[:80]
            )
        return self._special_texts.sub(self._hide, value)

    def _hide(self, special_token: re.Match[str]) -> str:
        return _placeholder(_LITERAL, self.added[special_token[0]])

    def _apply(self, source: str, variables: Mapping[str, Any]) -> str:
        return self._run(_compile_template(source), variables)

    def _run(self, template: Any, variables: Mapping[str, Any]) -> str:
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
    """Compile a template, or raise ``FormatError`` if it is damaged."""
    environment = _make_environment()
    import jinja2

    try:
        return environment.from_string(source)
    except jinja2.TemplateError as error:
        raise FormatError(
            "the model's chat template is damaged", where="chat_template", got=str(error)
        ) from error


@functools.lru_cache(maxsize=8)
def _compile_for_prefixes(source: str) -> tuple[Any, int] | None:
    """Compile a template that writes the pieces of ``Prefixes``, or return None if there is none.

    The second result is the number of first messages that the template may read by their index.
    """
    environment = _compile_template(source).environment
    from tokenmill.tokens.chat.prefixes import rewrite_template  # deferred: it needs jinja2

    tree = environment.parse(source)
    num_read = rewrite_template(tree, _PIECE_MARK, _REPORT_VARIABLE)
    if num_read is None:
        return None
    return environment.from_string(tree.set_environment(environment)), num_read


def _make_environment() -> Any:
    """Return a Jinja sandbox with the helpers that transformers provides."""
    try:
        import jinja2
        import jinja2.sandbox
    except ImportError as error:
        raise MissingExtraError.of("jinja2", "train", "chat templates") from error

    def fail(message: str) -> None:
        raise jinja2.TemplateError(message)

    def to_json(value: Any, *, ensure_ascii: bool = False, **options: Any) -> str:
        return json.dumps(value, ensure_ascii=ensure_ascii, **options)  # Jinja's tojson would escape HTML

    is_safe: dict[tuple[type, str], bool] = {}

    class Sandbox(jinja2.sandbox.ImmutableSandboxedEnvironment):
        """Gives the results of its base class, faster."""

        def getattr(self, obj: Any, attribute: str) -> Any:
            """Look up ``message.role`` without first raising and catching an AttributeError."""
            if type(obj) is not dict or attribute in _DICT_ATTRIBUTES:
                return super().getattr(obj, attribute)
            return obj[attribute] if attribute in obj else self.undefined(obj=obj, name=attribute)

        def is_safe_attribute(self, obj: Any, attr: str, value: Any) -> bool:
            """Cache the base class's slow answer, which depends only on the object's type and the name."""
            key = (type(obj), attr)
            if key not in is_safe:
                is_safe[key] = super().is_safe_attribute(obj, attr, value)
            return is_safe[key]

        def make_globals(self, d: MutableMapping[str, Any] | None) -> dict[str, Any]:
            """Return a dict, since every rendering copies the globals, which is slow for a ChainMap."""
            return dict(super().make_globals(d))

    environment = Sandbox(
        trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols", _generation(jinja2)]
    )
    environment.filters["tojson"] = to_json
    environment.globals |= {
        "raise_exception": fail,
        "strftime_now": lambda form: datetime.datetime.now().astimezone().strftime(form),
    }
    return environment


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
