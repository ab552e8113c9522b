"""Turn data set rows into tokenized examples, using the model's chat template.

The job ``alignment.prepare`` uses this module. ``tokens.chat.row_formats`` recognises these column layouts::

    messages │ prompt, completion │ prompt, chosen, rejected │ chosen, rejected │ prompt, completion, label

The tokens of an assistant turn are those that the template adds for it, up to the token that ends the turn.
That is exactly what the model has to generate, including its reasoning and tool calls. Templates need no
markers for this.
"""

import contextlib
import functools
import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal

from tokenmill.alignment.examples import MESSAGES_COLUMN, Answer, Example
from tokenmill.alignment.heldout.fingerprints import RowQuestion
from tokenmill.alignment.tokenized_rows import (
    LABELLED_PADDING_NOTE,
    TOKEN_COLUMNS,
    UNUSED_IDS_WARNING,
    check_no_mask,
    is_tokenized,
    read_ids,
    read_tokenized,
)
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.chat.row_formats import (
    Content,
    PublishedRow,
    Row,
    RowError,
    row_errors,
)
from tokenmill.tokens.chat.turns import learned_sequences, marked_sequence, num_shared, whole_sequence
from tokenmill.tokens.prompts import prompt_ids, text_ids
from tokenmill.tokens.tokenizer import Tokenizer

_MAX_CHARACTERS_PER_TOKEN = 64
"""A text with more characters per allowed token is rejected as too long without being tokenized."""
_FOLLOWERS = {
    "system": ("system", "user"),
    "user": ("assistant", "tool"),  # "tool" is refused elsewhere, as a tool result without a call
    "assistant": ("user", "tool"),
    "tool": ("tool", "assistant", "user"),
}
"""The roles that may follow each role in a conversation."""
_MARKER = re.compile(r"<\|\w+\|>|<start_of_turn>")
"""Matches text that looks like a special token of some chat template."""
LossOn = Literal["assistant", "completion", "all", "generation"]
_Messages = list[dict[str, Any]]
_Masked = tuple[list[int], list[int]]
"""Token ids, and a mask that is 1 for each token that is trained on."""


def first_question(row: Row) -> str:
    """Return the first user message of a row that was successfully turned into examples."""
    return read_question(row).first


def read_question(row: Row) -> RowQuestion:
    """Return the texts of a row that decide whether it is held out.

    Raises:
        RowError: the row is malformed.
    """
    if is_tokenized(row):
        return RowQuestion(" ".join(map(str, read_ids(row))), is_exact=True)
    source = PublishedRow(row)
    has_prompt = source.name("messages") or (source.name("prompt") and not _is_text(source))
    content = source.prompt() if has_prompt else source.content("chosen", "text", "completion")
    messages = _as_turn(content, "user")
    questions = [message["content"] for message in messages if message["role"] == "user"] or [""]
    context = [message["content"] for message in messages if message["role"] in ("system", "developer")]
    context += [str(source.peek(name)) for name in ("system", "history") if source.peek(name)]
    answers = [source.peek("completion"), source.peek("chosen")]
    answers += [message for message in messages if message["role"] == "assistant"]
    answer = next((candidate for candidate in answers if candidate is not None), "")
    if isinstance(answer, list):  # a chosen conversation may repeat the question
        answer = answer[-1:]
    return RowQuestion(questions[0], "\n".join(questions[1:]), "\n".join(context), str(answer))


class RowEncoder:
    """Turns rows into examples, with one public method for each kind of example.

    These methods raise ``RowError`` for a row that cannot be used.

    Args:
        tokenizer: the model's tokenizer.
        as_chat: treat plain prompts and answers as turns of a conversation.
        max_tokens: the length limit for a prompt plus one answer.
        options: options for the chat template. A row's own options override them.
        loss_on: see ``PrepareConfig``.
        system_prompt: see ``PrepareConfig``.
        keep_flawed_rows: see ``PrepareConfig``.

    Attributes:
        unused: for each column, message key or template option, the number of accepted rows that
            left it unused.
        notes: for each remark, the number of accepted rows that it applies to.
        prompt_settings: the last row's ``PROMPT_SETTINGS``, which may be empty.
        unread_columns: the columns that the last row has besides its prompt and answers. It is empty for a
            row that has no prompt, or whose columns go to the reward functions.
    """

    def __init__(
        self,
        tokenizer: Tokenizer,
        *,
        as_chat: bool,
        max_tokens: int,
        options: Mapping[str, Any] | None = None,
        loss_on: LossOn = "assistant",
        system_prompt: str = "",
        keep_flawed_rows: bool = False,
    ) -> None:
        self._system_prompt = system_prompt
        self._drops_flawed = not keep_flawed_rows
        self._loss_on = loss_on
        self._tokenizer = tokenizer
        self._as_chat = as_chat
        self._max_tokens = max_tokens
        self._options = options or {}
        special = tokenizer.special
        self._template_words = set(re.findall(r"\w+", f"{special.chat_template} {special.tool_template}"))
        self.unused = Counter[str]()
        self.notes = Counter[str]()
        self.prompt_settings: dict[str, Any] = {}
        self.unread_columns: list[str] = []
        self._row_unused: dict[str, None] = {}
        self._row_notes: dict[str, None] = {}

    def conversations(self, row: Row) -> list[Example]:
        """Return a row's SFT examples, which score the assistant's answers or all of a plain ``text``."""
        if is_tokenized(row):
            return [self._tokenized(row)]
        with self._reading(row) as source:
            if row.get("input_ids") is not None:
                check_no_mask(row)
                self._note(UNUSED_IDS_WARNING)
            # Only "true" and "false" say whether an answer is desirable. A number may be a class label.
            if str(source.peek("label")).strip().lower() in ("true", "false") and not source.label():
                raise RowError("undesirable", "its label is false")
            if _is_text(source):
                text = str(source.content("text"))
                self._check_label_is_in(text, source.peek("label"))
                return [_example(self._encode_plain("", text))]
            prompt, answer = self._split_row(source, "completion", "chosen", is_whole=source.is_conversation)
            if isinstance(prompt, str) and isinstance(answer, str):
                return [_example(self._encode_plain(prompt, answer))]
            messages, answer_start = _join_messages(prompt, answer)
            if messages[-1].keys() == {"role", "content"} and isinstance(source.peek("reasoning"), str):
                messages[-1] |= {"reasoning_content": source.take("reasoning")}
            first_scored = 0 if source.is_conversation else answer_start
            sequences = self._encode_turns(source, messages, first_scored, is_good=True)
            return [_example(sequence) for sequence in sequences]

    def preferences(self, row: Row) -> list[Example]:
        """Return one example with the row's chosen and rejected answer."""
        with self._reading(row) as source:
            return [self._encode_pair(source)]

    def labelled(self, row: Row) -> list[Example]:
        """Return examples with one answer and its ``label``. A preference row gives two examples."""
        with self._reading(row) as source:
            if source.name("chosen"):
                example = self._encode_pair(source)
                labels = [True, False]
            else:
                is_whole = source.name("completion") != "completion" and source.is_conversation
                parts = self._split_row(source, "completion", is_whole=is_whole)
                labels = [source.label()]
                example = _example(self._encode_side(source, *parts, is_good=labels[0]))
            pairs = zip(example.answers, labels, strict=True)
            return [Example(example.prompt, [answer], {"label": label}) for answer, label in pairs]

    def prompts(self, row: Row) -> list[Example]:
        """Return one example without answers, which keeps the row's columns for the reward functions."""
        with self._reading(row, PublishedRow.unused_keys) as source:
            # A preference row without a prompt column has its prompt at the start of ``chosen``.
            is_implicit = not (source.name("prompt") or source.name("messages")) and source.name("chosen")
            prompt = source.content("chosen") if is_implicit else ""
            prompt = source.prompt() if isinstance(prompt, str) else prompt
            if not isinstance(prompt, str) and prompt[-1]["role"] == "assistant":
                prompt = prompt[:-1]
            columns = {**source.reward_columns(), "prompt": prompt}
            if isinstance(prompt, str) and (not self._as_chat or self._has_template(prompt)):
                return [Example(self._text_ids(prompt), (), columns)]
            turns = _as_turn(prompt, "user")
            messages = [*self._opening(source, turns), *turns]
            chat = self._build_chat(source, messages, is_prompt=True)
            if len(messages) > 1 or not isinstance(prompt, str):
                # The type of `prompt` decides whether rewards get texts or messages, so a text stays a text.
                column = MESSAGES_COLUMN if isinstance(prompt, str) else "prompt"
                columns[column] = [message.as_dict() for message in chat.messages]
            template_inputs = {"tools": list(chat.tools), "chat_template_kwargs": dict(chat.options)}
            columns |= {name: value for name, value in template_inputs.items() if value or name in columns}
            return [Example(self._check_length(prompt_ids(self._tokenizer, chat)), (), columns)]

    @contextlib.contextmanager
    def _reading(
        self, row: Row, unused: Callable[[PublishedRow], list[str]] = PublishedRow.unused
    ) -> Iterator[PublishedRow]:
        """Yield a row as a ``PublishedRow``, which finds its prompt and answers in the usual columns.

        If the row is accepted, its remarks are added to ``self.notes``, and the columns and options that it
        left unused to ``self.unused``.
        """
        source = PublishedRow(row, as_chat=self._as_chat)
        self._row_unused = {}
        self._row_notes = {}
        with row_errors():
            yield source
        unused_parts = unused(source)
        columns = [name for name in row if f"column {name}" in unused_parts]
        self.unread_columns = [] if _is_text(source) else columns
        self.unused.update([*unused_parts, *self._row_unused])
        self.notes.update(list(self._row_notes))

    def _tokenized(self, row: Row) -> Example:
        """Return the example of a row with ``input_ids``, without applying a template or adding tokens."""
        with self._reading({name: value for name, value in row.items() if name not in TOKEN_COLUMNS}):
            tokens = read_tokenized(row, self._tokenizer.vocab_size)
            if tokens.has_labelled_padding:
                self._note(LABELLED_PADDING_NOTE)
            settings = {
                "system_prompt": self._system_prompt,
                "chat_template_kwargs": self._options,
                "loss_on": self._loss_on != "assistant",
            }
            for name in filter(settings.get, settings):
                self._row_unused[f"{name}, since the row is tokenized"] = None
            example = _example((self._check_length(tokens.ids), tokens.mask))
        self.unread_columns = []
        return example

    def _check_label_is_in(self, text: str, label: Any) -> None:
        """Raise RowError if a row seems meant for classification, but only its ``text`` would be learned."""
        if label not in (None, "") and str(label) not in text and not self._has_template(text):
            raise RowError("unused_label", "the model would learn to write the text, and never see the label")

    def _note(self, text: str) -> None:
        """Record a remark about the current row, which is counted in ``notes`` if the row is accepted."""
        self._row_notes[text] = None

    def _opening(self, source: PublishedRow, messages: _Messages) -> _Messages:
        """Return the messages that precede a row's own messages, such as the system prompt."""
        opening = source.opening(messages)
        if self._system_prompt and (opening or messages)[0]["role"] not in ("system", "developer"):
            return [{"role": "system", "content": self._system_prompt}, *opening]
        return opening

    def _split_row(
        self, source: PublishedRow, *names: str, is_whole: bool = False
    ) -> tuple[Content, Content]:
        """Return a row's prompt and answer.

        The answer comes from the first of the columns ``names`` that the row has. With ``is_whole``, it is
        the last of the row's messages instead.
        """
        if is_whole:
            messages = _as_turn(source.content("messages"), "user")
            return messages[:-1], messages[-1:]
        answer = source.calls() or source.content(*names)
        if not isinstance(answer, str) and answer[0]["role"] != "assistant":  # a whole conversation
            return answer[:-1], answer[-1:]
        is_pair = source.name("chosen") and source.name("rejected")
        # Without a prompt column, the prompt is the common start of both answers, up to its last space.
        if not self._as_chat and not source.name("prompt") and isinstance(answer, str) and is_pair:
            shared = answer[: num_shared(source.content("chosen"), source.content("rejected"))]
            if (cut := shared.rfind(" ")) > 0:
                return answer[:cut], answer[cut:]
        prompt = source.question()
        if not self._as_chat or (isinstance(prompt, str) and self._has_template(prompt)):
            return prompt, answer
        return _as_turn(prompt, "user"), _as_turn(answer, "assistant")

    def _encode_pair(self, source: PublishedRow) -> Example:
        """Return the example of a preference row, whose prompt is the common start of both sides."""
        parts = [self._split_row(source, name) for name in ("chosen", "rejected")]
        (chosen_prompt, _), (rejected_prompt, _) = parts
        # Whole conversations may diverge before their last message. The answers then start at that point.
        if isinstance(chosen_prompt, list) and isinstance(rejected_prompt, list):
            cut = num_shared(chosen_prompt, rejected_prompt)
            parts = [
                (prompt[:cut], [*prompt[cut:], *_as_turn(answer, "assistant")]) for prompt, answer in parts
            ]
        sides = [self._encode_side(source, *part, is_good=index == 0) for index, part in enumerate(parts)]
        (chosen_ids, _), (rejected_ids, _) = sides
        if self._drops_flawed and chosen_ids == rejected_ids:
            raise RowError("equal_answers", "chosen equals rejected")
        # The prompt ends where the two sides differ, or at the first scored token if that comes earlier.
        prompt_len = max(1, min(num_shared(chosen_ids, rejected_ids), *(mask.index(1) for _, mask in sides)))
        margin = source.margin()
        is_one_turn = all(isinstance(answer, str) or len(answer) == 1 for _, answer in parts)
        # Score both answers from the same position, even if only one has a token that spans that position.
        masks = [[1] * mask.index(1) + mask[mask.index(1) :] if is_one_turn else mask for _, mask in sides]
        answers = [_answer((ids, mask), prompt_len) for (ids, _), mask in zip(sides, masks, strict=True)]
        return Example(chosen_ids[:prompt_len], answers, {} if margin is None else {"margin": margin})

    def _encode_side(
        self, source: PublishedRow, prompt: Content, answer: Content, *, is_good: bool
    ) -> _Masked:
        """Tokenize a prompt and its answer as one sequence.

        ``is_good`` is false for a rejected or undesirable answer, whose reasoning may be unfinished.
        """
        if isinstance(prompt, str) and isinstance(answer, str):
            return self._encode_plain(prompt, answer)
        *earlier, last = self._encode_turns(source, *_join_messages(prompt, answer), is_good=is_good)
        if earlier:
            raise RowError(
                "rewritten_turns",
                "the template rewrites earlier turns of the answer, which would not be scored",
            )
        return last

    def _encode_turns(
        self, source: PublishedRow, messages: _Messages, first: int, *, is_good: bool
    ) -> list[_Masked]:
        """Tokenize a conversation, scoring the assistant's turns from message ``first`` on.

        This usually gives one sequence. Some templates rewrite earlier turns to drop their reasoning, and
        each such turn then needs a sequence of its own.
        """
        has_prompt = first > 0 and self._loss_on != "all"
        opening = self._opening(source, messages)
        messages = [*opening, *messages]
        first += len(opening)
        # Find the assistant's turns, and those of them that are trained on because their weight is not 0.
        turns = [index for index in range(first, len(messages)) if messages[index]["role"] == "assistant"]
        scored_turns = [index for index in turns if messages[index].get("weight", 1)]
        if not turns:
            raise RowError("no_labels", "the row has no assistant message")
        if not scored_turns:
            raise RowError("undesirable", "all assistant turns have weight 0")
        end = scored_turns[-1] + 1 if self._loss_on == "assistant" else len(messages)
        if end < len(messages):
            self._row_unused["messages after the last learned answer"] = None
        chat = self._build_chat(source, messages[:end], is_prompt=False)

        # Reject the row if a scored answer is empty or ends inside its reasoning.
        needs_text = self._drops_flawed or self._loss_on == "assistant"
        needs_finished_reasoning = self._drops_flawed and is_good
        for answer in (chat.messages[index] for index in scored_turns):
            if needs_text and not (answer.content.strip() or answer.tool_calls):
                raise RowError("empty_answer", "an answer is empty")
            if (
                needs_finished_reasoning
                and answer.content.lstrip().startswith("<think>")
                and "</think>" not in answer.content
            ):
                raise RowError("unfinished_reasoning", "<think> without </think>")

        if self._loss_on == "assistant":
            sequences = learned_sequences(self._tokenizer, chat, scored_turns)
        else:
            encode = marked_sequence if self._loss_on == "generation" else whole_sequence
            sequences = [encode(self._tokenizer, chat, first if has_prompt else 0)]
            if scored_turns != turns:
                self._row_unused["weight 0 of a message, which needs loss_on: assistant"] = None
        return [(self._check_length(ids), mask) for ids, mask in sequences]

    def _build_chat(self, source: PublishedRow, messages: _Messages, *, is_prompt: bool) -> Chat:
        """Validate the messages, and return them as a ``Chat`` with the row's tools and template options."""
        unweighted = [
            {key: value for key, value in message.items() if key != "weight"} for message in messages
        ]
        if self._drops_flawed:
            roles = [message["role"] for message in unweighted]
            _check_roles([*roles, "assistant"] if is_prompt else roles)
            prompt = unweighted if is_prompt else unweighted[:-1]
            if not any(message["content"].strip() for message in prompt):
                raise RowError("empty_prompt", "the prompt is empty")
            questions = [message["content"].strip() for message in unweighted if message["role"] == "user"]
            if not is_prompt and not all(questions):  # an environment may complete a prompt
                raise RowError("empty_question", "a user message is empty")
        for message in unweighted:
            if message["role"] == "assistant":  # the template ends the turn
                message["content"] = self._without_stop_token(message["content"])
        self._check_size(sum(len(message["content"]) for message in unweighted))
        chat = Chat.read(unweighted, source.tools(unweighted), {**self._options, **source.options()})
        self.prompt_settings = {
            "system_prompt": unweighted[0]["content"] if unweighted[0]["role"] == "system" else "",
            "chat_template_kwargs": dict(chat.options),
            "has_tools": bool(chat.tools),
        }
        for name in sorted(chat.options.keys() - self._template_words):
            self._row_unused[f"option {name}, which the template does not read"] = None
        matches = (self._special_pattern.search(message["content"]) for message in unweighted)
        token = next((match[0] for match in matches if match), "")
        if token:
            self._note(f"the special token {token} within a message is encoded as plain text")
        return chat

    def _without_stop_token(self, answer: str) -> str:
        """Remove a stop token from the end of an answer, where the model would learn to spell it out."""
        for token in map(self._tokenizer.token, self._tokenizer.special.stop_ids):
            if answer.rstrip().endswith(token) and self._special_pattern.fullmatch(token):
                return answer.rstrip().removesuffix(token)
        return answer

    def _encode_plain(self, prompt: str, answer: str) -> _Masked:
        """Tokenize a plain prompt and answer, adding an end token unless the text ends with a stop token."""
        if not answer.strip():
            raise RowError("empty_answer", "an answer is empty")
        special = self._tokenizer.special
        text = prompt + answer
        has_end = text.rstrip().endswith(tuple(map(self._tokenizer.token, special.stop_ids)))
        ids = self._text_ids(text.rstrip()) if has_end else [*self._text_ids(text), special.end_id]
        # ``start`` is the answer's first token. A token that spans the end of the prompt belongs to the
        # answer. Without prompt tokens, a special token at the start of the text serves as the prompt.
        start = num_shared(self._text_ids(prompt), ids) or int(bool(self._special_pattern.match(text)))
        if not start and self._loss_on == "assistant":
            ids = [*special.prefix, *ids]
            start = len(special.prefix)
        if len(ids) - start < 2:
            raise RowError("empty_answer", "an answer is empty")
        if not start or self._loss_on == "all":
            start = 1  # nothing predicts the first token
        return self._check_length(ids), [0] * start + [1] * (len(ids) - start)

    def _text_ids(self, text: str) -> list[int]:
        """Tokenize a text to which a chat template may already have been applied.

        Special tokens in the text are encoded as such, and the begin token is not duplicated.
        """
        self._check_size(len(text))
        if self._system_prompt:
            self._row_unused["system_prompt, since the row is plain text"] = None
        markers = _MARKER.findall(text)
        marker = next(
            (candidate for candidate in markers if self._backend.token_to_id(candidate) is None), ""
        )
        if marker and self._drops_flawed and text.startswith(marker) and not self._may_write(marker):
            raise RowError("other_template", f"it starts with {marker}, from another model's chat template")
        if marker:
            self._note(f"{marker} is not a token of this model, so it is encoded as plain text")
        if not self._special_pattern.search(text):
            return self._check_length(prompt_ids(self._tokenizer, text))
        self._note("the text is already templated, so special tokens in it are encoded as tokens")
        ids = self._backend.encode(text, add_special_tokens=False).ids
        begin = self._tokenizer.special.begin
        while begin and tuple(ids[: len(begin)]) == begin:
            ids = ids[len(begin) :]
        return self._check_length(text_ids(self._tokenizer, ids))

    def _may_write(self, marker: str) -> bool:
        """Return whether the chat template has a marker, or builds such markers from the roles."""
        template = self._tokenizer.special.chat_template
        return marker in template or bool(re.search(r"""<\|['"{]""", template))

    def _has_template(self, prompt: str) -> bool:
        """Return whether a prompt looks templated: it starts with a special token and has a second one."""
        first = self._special_pattern.match(prompt)
        return bool(first and self._special_pattern.search(prompt, first.end()))

    @functools.cached_property
    def _backend(self) -> Any:
        """The tokenizer's backend, which recognises special tokens inside a text."""
        return self._tokenizer.backend()

    @functools.cached_property
    def _special_pattern(self) -> re.Pattern[str]:
        """A pattern that matches any special token of the tokenizer."""
        known = self._tokenizer.added_tokens().values()
        return re.compile("|".join(re.escape(token.content) for token in known if token.special) or "(?!)")

    def _check_size(self, size: int) -> None:
        if size > _MAX_CHARACTERS_PER_TOKEN * self._max_tokens:
            raise RowError("too_long", f"{size:,} characters, max_tokens is {self._max_tokens}")

    def _check_length(self, ids: Sequence[int]) -> list[int]:
        """Return ``ids`` as a list, or raise RowError if they exceed ``max_tokens``."""
        if len(ids) > self._max_tokens:
            raise RowError("too_long", f"{len(ids):,} tokens, max_tokens is {self._max_tokens}")
        return list(ids)


def _is_text(source: PublishedRow) -> bool:
    """Return whether the row has only a ``text`` column to train on, and no prompt or messages."""
    has_answer = source.name("completion") or source.name("chosen")
    has_prompt = source.name("prompt") == "prompt" or (source.name("prompt") and has_answer)
    return bool(source.name("text")) and not (source.name("messages") or has_prompt)


def _as_turn(content: Content, role: str) -> _Messages:
    return [{"role": role, "content": content}] if isinstance(content, str) else content


def _join_messages(prompt: Content, answer: Content) -> tuple[_Messages, int]:
    """Return the messages of prompt and answer together, and the index of the answer's first message."""
    if isinstance(prompt, str) or isinstance(answer, str):
        raise RowError(
            "wrong_type",
            "the row mixes plain text and messages, which needs as_chat: true and text without a template",
        )
    return [*prompt, *answer], len(prompt)


def _answer(sequence: _Masked, start: int) -> Answer:
    """Return the part of a sequence from ``start`` on as an ``Answer``."""
    ids, mask = sequence
    return Answer(ids[start:], () if all(mask[start:]) else mask[start:])


def _example(sequence: _Masked) -> Example:
    """Split a sequence into a prompt and an answer at its first scored token."""
    start = sequence[1].index(1)
    return Example(sequence[0][:start], [_answer(sequence, start)])


def _check_roles(roles: list[str]) -> None:
    """Raise RowError unless the roles of a conversation follow each other in a valid order."""
    normalized = ["system", *("system" if role == "developer" else role for role in roles)]
    for index, (previous_role, role) in enumerate(itertools.pairwise(normalized)):
        if role not in _FOLLOWERS[previous_role]:
            raise RowError(
                "roles",
                f"message {index + 1} is out of order (roles: {' '.join(roles[: index + 1][-8:])}); expected "
                "an optional system, then user and assistant in turn, and tool results after their calls",
            )
