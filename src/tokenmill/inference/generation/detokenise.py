"""Detokenisation of generated tokens, whole or streamed, with stop strings such as ``Question:``."""

from collections.abc import Sequence

from tokenmill.inference.generation.decoding import StopCondition
from tokenmill.tokens.tokenizer import Tokenizer

_UNFINISHED = "\ufffd"
"""Replacement character, for invalid or incomplete UTF-8."""
_MAX_BYTES = 4
"""Bytes of the longest character: so many tokens may make up one."""


def cut_at(text: str, stops: Sequence[str]) -> str:
    """Text before the first stop string.

    >>> cut_at("72. Question: what?", ["Question:", "?"])
    '72. '
    """
    return text[: min((index for stop in stops if (index := text.find(stop)) >= 0), default=len(text))]


def new_text(tokenizer: Tokenizer, ids: Sequence[int]) -> str:
    """Decode generated tokens after an end token: alone, some tokenizers would drop the leading space."""
    before = tokenizer.decode([tokenizer.end_id])
    return tokenizer.decode([tokenizer.end_id, *ids])[len(before) :]


class StopStrings:
    """Stop condition that searches for ``stops`` where the last token may have completed one.

    ``last_ids`` also end a sequence; unlike a request's ``stop_ids`` they stay in it.
    """

    def __init__(self, tokenizer: Tokenizer, stops: Sequence[str], last_ids: Sequence[int] = ()) -> None:
        self._tokenizer, self.stops, self.last_ids = tokenizer, tuple(stops), tuple(last_ids)
        self._longest = max((len(stop.encode()) for stop in stops), default=0)

    def __call__(self, ids: Sequence[int]) -> bool:
        """Whether the generated tokens end in a stop string, or in one of ``last_ids``."""
        if self.last_ids and ids[-1] in self.last_ids:
            return True
        if not self.stops:
            return False
        tail = new_text(self._tokenizer, ids[-self._longest - 1 :])  # a token is a byte at least
        return any(stop in tail for stop in self.stops)


def stop_condition(tokenizer: Tokenizer, stops: Sequence[str]) -> StopCondition:
    """Stop condition of a request with stop strings."""
    return StopStrings(tokenizer, stops)


class TextStream:
    """Incremental detokeniser that emits neither partial characters nor any part of a stop string.

    Attributes:
        text: all text emitted so far.
        is_over: a stop string was found.
    """

    def __init__(self, tokenizer: Tokenizer, stops: Sequence[str] = ()) -> None:
        self._tokenizer, self._stops = tokenizer, stops
        self._ids: list[int] = []
        self._start = self._end = 0
        self._held = ""
        self.text, self.is_over = "", False

    def add(self, token: int) -> str:
        """Take a token; returns the new text that no later token can change or take back."""
        self._ids.append(token)
        before = new_text(self._tokenizer, self._ids[self._start : self._end])
        now = new_text(self._tokenizer, self._ids[self._start :])
        is_partial = now.endswith(_UNFINISHED) and len(self._ids) - self._end < _MAX_BYTES
        if is_partial or len(now) <= len(before):
            return ""
        self._start, self._end = self._end, len(self._ids)
        return self._emit(self._held + now[len(before) :], is_last=False)

    def finish(self) -> str:
        """Flush the remaining text after the last token."""
        before = new_text(self._tokenizer, self._ids[self._start : self._end])
        rest = new_text(self._tokenizer, self._ids[self._start :])[len(before) :]
        self._end = self._start = len(self._ids)
        return "" if self.is_over else self._emit(self._held + rest, is_last=True)

    def _emit(self, text: str, *, is_last: bool) -> str:
        """Cut at a stop string, or hold back a suffix that may become one."""
        matches = [index for stop in self._stops if (index := text.find(stop)) >= 0]
        self._held = ""
        if matches:
            text, self.is_over = text[: min(matches)], True
        elif not is_last:
            kept = max((_overlap(text, stop) for stop in self._stops), default=0)
            text, self._held = text[: len(text) - kept], text[len(text) - kept :]
        self.text += text
        return text


def _overlap(text: str, stop: str) -> int:
    """Length of the longest suffix of a text that is a proper prefix of a stop string.

    >>> _overlap("a word. Que", "Question:")
    3
    """
    lengths = range(min(len(text), len(stop) - 1), 0, -1)
    return next((length for length in lengths if text.endswith(stop[:length])), 0)
