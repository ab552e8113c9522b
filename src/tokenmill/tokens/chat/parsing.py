"""Parse a model's reply into reasoning, content and tool calls, whole or streamed.

The regions and markers of a reply are defined in ``formats``. A stream gives the same message wherever it is
split, because text that may turn out to be a marker is held back. White space next to a marker is dropped. A
reply without markers becomes the content, unchanged.
"""

import functools
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tokenmill.errors import FormatError
from tokenmill.tokens.chat.calls import Tools
from tokenmill.tokens.chat.described import described_format
from tokenmill.tokens.chat.dialect import PROBE_CALLS, PROBE_TOOLS
from tokenmill.tokens.chat.formats import (
    CALL_REGIONS,
    HARMONY,
    REASONING_MARKS,
    Field,
    Found,
    Region,
    ReplyFormat,
    reasoning_marks,
    text_regions,
)
from tokenmill.tokens.chat.messages import Chat, ChatError, Message, ToolCall
from tokenmill.tokens.chat.template import chat_encoder
from tokenmill.tokens.chat.turns import answer_text
from tokenmill.tokens.tokenizer import Tokenizer

_PREFILL_TOKENS = 64
"""Number of tokens at the end of a prompt that are searched for the start of the reply."""
_LEADING_SPACE = re.compile(r"\A(?:\s*\n|\s+)")
"""White space after a marker, without the indentation of a new line."""


@dataclass(frozen=True)
class Reply:
    """A parsed reply."""

    message: Message
    problems: tuple[str, ...] = ()
    """Labels of any problems: ``unfinished_reasoning`` or ``malformed_call``.

    The text of a malformed call is kept in the content.
    """


class ReplyParser:
    """Incremental parser of one reply.

    Args:
        form: the model's reply format.
        prompt: the end of the prompt, which may already have opened the reasoning.
        tools: the tools that the model may call. Without any, calls are not parsed.
    """

    def __init__(self, form: ReplyFormat, prompt: str = "", tools: Tools = ()) -> None:
        self._regions = [region for region in form.regions if tools or not region.needs_tools]
        self._outside = form.outside
        self._ends = form.ends
        self._tools = tools
        self._text = ""
        self._place = 0  # the text before this offset has been consumed
        self._region: Region | None = None  # the region that is open
        self._opening = Found(0, 0)
        self._space = ""  # trailing white space, held back in case a marker follows
        self._is_after_marker = False
        self._has_content = False
        self._pieces: list[tuple[Field, str]] = []
        self._calls: list[ToolCall] = []
        self._problems: list[str] = []
        # The numbers of pieces and of calls that ``add`` and ``finish`` have already returned.
        self._num_pieces = 0
        self._num_calls = 0
        # Parse the part of the prompt that belongs to the reply, to open its region, but drop its text.
        self._text = form.prefill(prompt)
        self._advance(is_whole=True)
        self._pieces.clear()

    @property
    def is_reasoning(self) -> bool:
        """Whether the text so far ends within the reasoning."""
        return self._region is not None and self._region.field == "reasoning"

    def add(self, text: str) -> Message:
        """Parse more text, and return the newly completed part of the message."""
        self._text += text
        self._advance(is_whole=False)
        return self._take_delta()

    def finish(self) -> Message:
        """End the reply, and return the part of the message that has not been returned yet."""
        self._advance(is_whole=True)
        if self.is_reasoning:
            self._problems.append("unfinished_reasoning")
        elif self._region is not None and self._region.field == "calls":
            self._close(self._find_final_closing(self._region))
        elif not self._is_after_marker:
            self._pieces.append((self._field, self._space))
        return self._take_delta()

    def _find_final_closing(self, region: Region) -> Found:
        """Return where a region of calls closes if it is still open at the end of the reply."""
        end = len(self._text)
        if region.closing:
            # The stop token is not in the text, but may complete the closing marker.
            for stop in self._ends:
                found = region.closing.find(self._text + stop, self._opening.end, is_whole=True)
                if found and found.start < end:
                    return found
        return Found(end, end)

    @property
    def reply(self) -> Reply:
        """The whole reply, after ``finish``."""
        return Reply(self._message(0, 0), tuple(dict.fromkeys(self._problems)))

    @property
    def _field(self) -> Field:
        return self._outside if self._region is None else self._region.field

    def _message(self, num_pieces: int, num_calls: int) -> Message:
        """Return the message made of the text pieces and calls after the given counts."""
        pieces = self._pieces[num_pieces:]
        content = "".join(text for field, text in pieces if field == "content")
        reasoning = "".join(text for field, text in pieces if field == "reasoning")
        return Message("assistant", content, reasoning=reasoning, tool_calls=tuple(self._calls[num_calls:]))

    def _take_delta(self) -> Message:
        delta = self._message(self._num_pieces, self._num_calls)
        self._num_pieces = len(self._pieces)
        self._num_calls = len(self._calls)
        return delta

    def _advance(self, *, is_whole: bool) -> None:
        """Consume the text up to the first marker that is not yet certain."""
        while True:
            found, region = self._next_marker(is_whole)
            end = found.start if found else len(self._text)
            self._write(self._field, self._text[self._place : end])
            self._place = end
            if found is None or not found.is_certain:
                return
            self._place = found.end
            marker_field = region.field if region else self._field
            if marker_field != "calls":  # a call may turn out to be content
                self._space = ""
                self._is_after_marker = True
            if region is None:
                self._close(found)
            elif region.field != "nothing":
                self._region = region
                self._opening = found

    def _next_marker(self, is_whole: bool) -> tuple[Found | None, Region | None]:
        """Return the next marker and the region that it opens. The region is None for a closing marker."""
        if self._region is not None:
            closing = self._region.closing
            found = closing.find(self._text, self._place, is_whole=is_whole) if closing else None
            return found, None
        candidates = []
        for region in self._regions:
            if region.is_first and self._has_content:
                continue
            found = region.opening.find(self._text, self._place, is_whole=is_whole)
            if not found:
                continue
            comes_too_late = region.is_first and self._text[self._place : found.start].strip()
            if not comes_too_late:
                candidates.append((found, region))
        if not candidates:
            return None, None
        # Take the earliest marker. At the same start, an uncertain one comes first, and then the longest.
        return min(candidates, key=lambda pair: (pair[0].start, pair[0].is_certain, -pair[0].end))

    def _write(self, field: Field, text: str) -> None:
        """Add text to a field, and hold back the white space at its end."""
        if field not in ("content", "reasoning"):
            return
        text = self._space + text
        kept = text.rstrip()
        self._space = text[len(kept) :]
        if not kept:
            return
        if self._is_after_marker:  # the first line keeps its indentation
            kept = _LEADING_SPACE.sub("", kept)
            # A marker between two texts of the same field becomes a line break.
            if any(earlier_field == field for earlier_field, _ in self._pieces):
                kept = "\n" + kept
        self._pieces.append((field, kept))
        self._is_after_marker = False
        self._has_content = self._has_content or field == "content"

    def _close(self, closing: Found) -> None:
        """Close the open region, and parse its tool calls if it has any."""
        region = self._region
        opening = self._opening
        self._region = None
        if region is None or region.read is None:
            return
        marker = self._text[opening.start : opening.end]
        text = self._text[opening.end : closing.start]
        try:
            parts = list(region.read(marker, text, {**opening.groups, **closing.groups}, self._tools))
        except (ValueError, LookupError, TypeError, RecursionError, ChatError):
            self._problems.append("malformed_call")
            parts = [self._text[opening.start : closing.end]]
        for part in parts:
            if isinstance(part, str):
                self._write("content", part)
            else:
                self._calls.append(part)
                self._space = ""
                self._is_after_marker = True


def reply_parser(tokenizer: Tokenizer, prompt: Sequence[int] = (), tools: Tools = ()) -> ReplyParser:
    """Return a parser for a model's reply to a prompt, which is given as token ids.

    Raises ``FormatError`` if the model's ``response_template`` is damaged.
    """
    form = reply_format(tokenizer, has_tools=bool(tools))
    return ReplyParser(form, prompt_end(tokenizer, prompt), tools)


def prompt_end(tokenizer: Tokenizer, prompt: Sequence[int]) -> str:
    """Decode the last tokens of a prompt, which are all that a ``ReplyParser`` needs."""
    return tokenizer.decode(prompt[-_PREFILL_TOKENS:])


def parse_reply(
    tokenizer: Tokenizer, ids: Sequence[int], *, prompt: Sequence[int] = (), tools: Tools = ()
) -> Reply:
    """Parse a whole reply from its sampled token ids, with or without the stop id."""
    parser = reply_parser(tokenizer, prompt, tools)
    special = tokenizer.special
    # Decode after an end token, because some tokenizers drop the leading space of a text.
    text = tokenizer.decode([special.end_id, *(token for token in ids if token not in special.stop_ids)])
    parser.add(text[len(tokenizer.decode([special.end_id])) :])
    parser.finish()
    return parser.reply


def final_answer(text: str) -> str:
    """Return the text after the reasoning, for any model family, or "" if the reasoning never ends.

    The opening mark may be missing, as it is when the prompt has it.

    >>> final_answer("Is it 3?</think>4"), final_answer("<think>Is it 3?"), final_answer(" 4")
    ('4', '', ' 4')
    """
    if "<|channel|>" in text and "<|message|>" in text:
        parser = ReplyParser(ReplyFormat(text_regions(HARMONY), HARMONY.prefill))
        parser.add(text.removesuffix("<|return|>"))
        parser.finish()
        return parser.reply.message.content
    for marks in REASONING_MARKS.values():
        _, closing, answer = text.rpartition(marks.closing.strip())
        if answer.lstrip().startswith(marks.opening.strip()):
            return ""
        if closing:
            return _LEADING_SPACE.sub("", answer) if answer.strip() else ""
    return text


@functools.lru_cache(maxsize=4)
def reply_format(tokenizer: Tokenizer, *, has_tools: bool = False) -> ReplyFormat:
    """Return the format of a model's replies.

    The checkpoint's ``response_template`` is used if there is one. With ``has_tools``, a format without calls
    gets the first call markup that can parse what the chat template writes, or else Hermes' markup.

    Raises:
        FormatError: the ``response_template`` is damaged.
    """
    special = tokenizer.special
    marks = reasoning_marks(special.chat_template)
    base_format = ReplyFormat(text_regions(marks), marks.prefill)
    if special.response_template:
        ends = tuple(map(tokenizer.token, special.stop_ids))
        base_format = replace(described_format(special.response_template, marks), ends=ends)
    if not has_tools or base_format.has_calls:
        return base_format
    forms = [replace(base_format, regions=base_format.regions + regions) for regions in CALL_REGIONS.values()]
    return next((form for form in forms if _parses_probe(tokenizer, form)), forms[0])


@functools.lru_cache(maxsize=2)
def reads_calls(tokenizer: Tokenizer) -> bool:
    """Return whether tokenmill can parse this model's tool calls."""
    is_described = bool(tokenizer.special.response_template) and reply_format(tokenizer).has_calls
    return is_described or _parses_probe(tokenizer, reply_format(tokenizer, has_tools=True))


@functools.lru_cache(maxsize=4)
def probe_text(tokenizer: Tokenizer, num_calls: int) -> str:
    """Render a reply with ``num_calls`` sample tool calls, or return "" if the template cannot."""
    if not tokenizer.special.chat_template:
        return ""
    chat = Chat((Message("assistant", tool_calls=PROBE_CALLS[:num_calls]),), PROBE_TOOLS)
    try:
        text = chat_encoder(tokenizer).plain(answer_text(tokenizer, chat))
    except (ChatError, FormatError):
        return ""
    for token in tokenizer.special.stop_ids:
        text = text.partition(tokenizer.token(token))[0]
    return text


def _parses_probe(tokenizer: Tokenizer, form: ReplyFormat) -> bool:
    """Return whether a reply format recovers the sample tool call that the chat template has rendered."""
    parser = ReplyParser(form, tools=PROBE_TOOLS)
    parser.add(probe_text(tokenizer, 1))
    parser.finish()
    return [replace(call, id="") for call in parser.reply.message.tool_calls] == [PROBE_CALLS[0]]
