"""Rows with TRL's column names as examples, by the model's chat template.

    messages │ prompt, completion │ prompt, chosen, rejected │ chosen, rejected │ prompt, completion, label

The tokens of an assistant's turn are those that the template adds for it, up to the token that ends the turn:
just what the model has to write. Templates need no markers for this.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.alignment.examples import Answer, Example
from tokenmill.errors import FormatError, InputError
from tokenmill.tokens.prompts import conversation_ids, prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

Row = Mapping[str, Any]
Content = str | list[dict[str, str]]
"""Plain text, or messages."""
COLUMNS = ("messages", "prompt", "completion", "chosen", "rejected", "label", "margin", "text")
MAX_MESSAGES = 1000
_MAX_CHARACTERS_PER_TOKEN = 64
"""A text with more is too long without being tokenized."""
_MAX_OPENING_TOKENS = 4
"""Last tokens of a prompt that a finished conversation may lack, such as ``<think>``."""
_LABELS = {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}


class RowError(Exception):
    """A row that gives no example: a word for the reason, and an explanation."""


def first_question(row: Row) -> str:
    """The first text of the user in a row that gave examples."""
    content = _column(row, "prompt", "messages", "chosen", "text")
    if isinstance(content, str):
        return content
    return next((each["content"] for each in content if each["role"] == "user"), "")


class RowEncoder:
    """Makes examples of rows, with a method for each kind; these raise RowError.

    Args:
        tokenizer: that of the model.
        as_chat: plain prompts and answers are turns of a conversation.
        max_tokens: longest prompt with an answer.
    """

    def __init__(self, tokenizer: Tokenizer, *, as_chat: bool, max_tokens: int) -> None:
        self._tokenizer, self._as_chat, self._max_tokens = tokenizer, as_chat, max_tokens

    def conversations(self, row: Row) -> list[Example]:
        """Examples in which all answers of the assistant are scored, or all of a plain ``text``."""
        if row.get("label") is not None and not _label(row):
            raise RowError("undesirable", "its label is false")
        if row.get("messages") is not None:
            return self._turns(_column(row, "messages"), first=0)
        if row.get("text") is not None and row.get("prompt") is None:
            return [self._answered("", _column(row, "text"))]
        prompt, answer = self._parts(row, "completion", "chosen")
        if isinstance(prompt, str) or isinstance(answer, str):
            return [self._answered(prompt, answer)]
        return self._turns([*prompt, *answer], first=len(prompt))

    def preferences(self, row: Row) -> list[Example]:
        """One example with the chosen and the rejected answer."""
        sides = [self._answered(*self._parts(row, name)) for name in ("chosen", "rejected")]
        texts = [[*side.prompt, *side.answers[0].ids] for side in sides]
        if texts[0] == texts[1]:
            raise RowError("equal_answers", "chosen equals rejected")
        shared = max(1, _num_shared(sides[0].prompt, sides[1].prompt))
        columns = {} if row.get("margin") in (None, "") else {"margin": _margin(row["margin"])}
        return [Example(texts[0][:shared], [Answer(text[shared:]) for text in texts], columns)]

    def labelled(self, row: Row) -> list[Example]:
        """Examples with one answer and its ``label``; a preference gives two."""
        if row.get("chosen") is None:
            found, labels = self._answered(*self._parts(row, "completion")), [_label(row)]
        else:
            [found], labels = self.preferences(row), [True, False]
        pairs = zip(found.answers, labels, strict=True)
        return [Example(found.prompt, [answer], {"label": label}) for answer, label in pairs]

    def prompts(self, row: Row) -> list[Example]:
        """One example without answers, with all columns for the rewards."""
        prompt = _column(row, "prompt", "messages", *(["chosen"] * isinstance(row.get("chosen"), list)))
        if not isinstance(prompt, str) and prompt[-1]["role"] == "assistant":
            prompt = prompt[:-1]
        ids = self._ids(self._as_turn(prompt, "user"), is_prompt=True)
        return [Example(ids, (), {**row, "prompt": prompt})]

    def _as_turn(self, content: Content, role: str) -> Content:
        return [{"role": role, "content": content}] if self._as_chat and isinstance(content, str) else content

    def _parts(self, row: Row, *names: str) -> tuple[Content, Content]:
        """Prompt and answer, the latter from the first of some columns."""
        answer = _column(row, *names)
        if not isinstance(answer, str) and answer[0]["role"] != "assistant":  # a whole conversation
            return answer[:-1], answer[-1:]
        if not self._as_chat and row.get("prompt") is None and isinstance(answer, str) and "rejected" in row:
            shared = answer[: _num_shared(_column(row, "chosen"), _column(row, "rejected"))]
            if (cut := shared.rfind(" ")) > 0:
                return answer[:cut], answer[cut:]
        return self._as_turn(_column(row, "prompt"), "user"), self._as_turn(answer, "assistant")

    def _answered(self, prompt: Content, answer: Content) -> Example:
        """An example whose answer ends with the token that ends a turn."""
        whole: Content
        if isinstance(prompt, str) and isinstance(answer, str):
            whole, content = prompt + answer, answer
        elif isinstance(prompt, list) and isinstance(answer, list):
            prompt, whole, content = prompt + answer[:-1], prompt + answer, answer[-1]["content"]
        else:
            raise RowError("wrong_type", "plain text beside messages needs as_chat: true")
        if not content.strip():
            raise RowError("empty_answer", "an answer without text")
        before, ids = self._ids(prompt, is_prompt=True), self._ids(whole, is_prompt=False)
        # a token may span the end of the prompt, and then belongs to the answer
        start, special = _num_shared(before, ids), self._tokenizer.special
        if (
            len(before) - start > _MAX_OPENING_TOKENS
        ):  # Mistral's drops the system's message once it is answered
            ids, start = [*before, *self._tokenizer.encode(content)], len(before)
        if not start:
            ids, start = [*special.prefix, *ids], len(special.prefix)
        ends = [place for place in range(start, len(ids)) if ids[place] in special.stop_ids]
        ids = self._fitting(ids[: ends[0] + 1] if ends else [*ids, special.end_id])
        if len(ids) - start < 2:
            raise RowError("no_labels", "the chat template leaves nothing of the answer")
        return Example(ids[:start], [Answer(ids[start:])])

    def _turns(self, messages: Content, *, first: int) -> list[Example]:
        """One example for all turns of the assistant from some message on.

        Some templates rewrite earlier turns, to drop their reasoning; such a turn is an example of its own.
        """
        if isinstance(messages, str):
            raise RowError("wrong_type", "messages is a text, not a list")
        places = [place for place in range(first, len(messages)) if messages[place]["role"] == "assistant"]
        if not places:
            raise RowError("no_labels", "no message of the assistant")
        turns = [self._answered(messages[:place], [messages[place]]) for place in reversed(places)]
        ids = [*turns[0].prompt, *turns[0].answers[0].ids]
        mask, apart = [0] * len(ids), []
        for turn in turns:
            own = [*turn.prompt, *turn.answers[0].ids]
            if own == ids[: len(own)]:
                mask[len(turn.prompt) : len(own)] = [1] * len(turn.answers[0].ids)
            else:
                apart.append(turn)
        start = mask.index(1)
        answer = Answer(ids[start:], () if all(mask[start:]) else mask[start:])
        return [*reversed(apart), Example(ids[:start], [answer])]

    def _ids(self, content: Content, *, is_prompt: bool) -> list[int]:
        size = len(content) if isinstance(content, str) else sum(len(each["content"]) for each in content)
        if size > _MAX_CHARACTERS_PER_TOKEN * self._max_tokens:
            raise RowError("too_long", f"{size:,} characters, max_tokens is {self._max_tokens}")
        if isinstance(content, str):
            return self._fitting(prompt_ids(self._tokenizer, content))
        _check_roles([each["role"] for each in content], is_prompt=is_prompt)
        if not any(each["content"].strip() for each in content):
            raise RowError("empty_prompt", "a prompt without text")
        try:
            if is_prompt:
                return self._fitting(prompt_ids(self._tokenizer, content))
            return list(conversation_ids(self._tokenizer, content))
        except (FormatError, InputError) as error:
            raise RowError("template", f"{error.what}: {error.got}") from error

    def _fitting(self, ids: Sequence[int]) -> list[int]:
        if len(ids) > self._max_tokens:
            raise RowError("too_long", f"{len(ids):,} tokens, max_tokens is {self._max_tokens}")
        return list(ids)


def _check_roles(roles: list[str], *, is_prompt: bool) -> None:
    turns = roles[1:] if roles[:1] == ["system"] else roles
    if not turns or turns != ["user", "assistant"] * (len(turns) // 2) + ["user"] * is_prompt:
        found = " ".join([*roles, *["assistant"] * is_prompt][:8])
        raise RowError("roles", f"{found}; expected an optional system, then user and assistant in turn")


def _column(row: Row, *names: str) -> Content:
    """Content of the first of some columns that the row has."""
    name = next((name for name in names if row.get(name) is not None), None)
    if name is None:
        there = ", ".join(key for key, value in row.items() if value is not None) or "none"
        raise RowError("no_column", f"no {' or '.join(names)}; its columns: {there}")
    if row.get("tools"):
        raise RowError("tools", "calls of tools are not supported")
    value = row[name]
    if type(value) in (str, int, float):
        return str(value)
    if not isinstance(value, list) or not value:
        raise RowError("wrong_type", f"{name} is neither a text nor a list of messages")
    if len(value) > MAX_MESSAGES:
        raise RowError("too_long", f"more than {MAX_MESSAGES} messages")
    return [_message(each) for each in value]


def _message(value: Any) -> dict[str, str]:
    fields = value if isinstance(value, dict) else {}
    role, content = fields.get("role"), fields.get("content")
    if fields.get("tool_calls") or role == "tool":
        raise RowError("tools", "calls of tools are not supported")
    if isinstance(content, list) and all(isinstance(part, dict) and part.get("text") for part in content):
        content = "".join(str(part["text"]) for part in content)
    if not (isinstance(role, str) and isinstance(content, str)):
        raise RowError("wrong_type", f"a message needs the texts role and content: {value!r:.80}")
    return {"role": role, "content": content}


def _label(row: Row) -> bool:
    label = _LABELS.get(str(row.get("label")).strip().lower())
    if label is None:
        raise RowError("wrong_type", f"label is {row.get('label')!r:.40}, not true or false")
    return label


def _margin(value: Any) -> float:
    try:
        margin = float(value)
    except (TypeError, ValueError):
        margin = math.nan
    if not math.isfinite(margin):
        raise RowError("wrong_type", f"margin is {value!r:.40}, not a number")
    return margin


def _num_shared(one: Sequence[Any], other: Sequence[Any]) -> int:
    """Length of the common beginning."""
    length = min(len(one), len(other))
    return next((place for place in range(length) if one[place] != other[place]), length)
