"""Turn generated tokens into text, at once or as a stream, and find stop strings in it.

The server, batch jobs and evaluation use this module. It deals with two difficulties: a token may hold only
part of a UTF-8 character, and a stop string such as ``Question:`` may span several tokens.
"""

import codecs
import re
from collections.abc import Sequence

from tokenmill.inference.generation.decoding import StopCondition
from tokenmill.tokens.byte_level import BYTE_OF
from tokenmill.tokens.tokenizer import Tokenizer

_UNFINISHED = "\ufffd"
"""Replacement character, for invalid or incomplete UTF-8."""
_BYTE_TOKEN = re.compile("<0x([0-9A-Fa-f]{2})>")


def cut_at(text: str, stops: Sequence[str]) -> str:
    """Return the text before the first stop string.

    >>> cut_at("72. Question: what?", ["Question:", "?"])
    '72. '
    """
    return text[: min((index for stop in stops if (index := text.find(stop)) >= 0), default=len(text))]


def new_text(tokenizer: Tokenizer, ids: Sequence[int]) -> str:
    """Decode generated tokens, keeping a leading space.

    Some tokenizers drop the space at the start of a text, so the tokens are decoded after an end token.
    """
    before = tokenizer.decode([tokenizer.end_id])
    return tokenizer.decode([tokenizer.end_id, *ids])[len(before) :]


def token_bytes(tokenizer: Tokenizer, token: int) -> bytes:
    """Return the bytes that a token adds to a text. They may start or end inside a character."""
    text = new_text(tokenizer, [token])
    if _UNFINISHED in text:
        name = tokenizer.token(token)
        if byte := _BYTE_TOKEN.fullmatch(name):
            return bytes.fromhex(byte[1])
        if all(letter in BYTE_OF for letter in name):
            return bytes(BYTE_OF[letter] for letter in name)
    return text.encode()


class StopStrings:
    """A stop condition that checks whether the newest token has completed one of the ``stops``.

    A token in ``last_ids`` also ends the sequence. Unlike a request's ``stop_ids``, it stays in the sequence.
    """

    def __init__(self, tokenizer: Tokenizer, stops: Sequence[str], last_ids: Sequence[int] = ()) -> None:
        self._tokenizer = tokenizer
        self.stops = tuple(stops)
        self.last_ids = tuple(last_ids)
        self._longest = max((len(stop.encode()) for stop in stops), default=0)

    def __call__(self, ids: Sequence[int]) -> bool:
        """Whether the generated tokens end in a stop string, or in one of ``last_ids``."""
        if self.last_ids and ids[-1] in self.last_ids:
            return True
        if not self.stops:
            return False
        last_tokens = ids[-self._longest - 1 :]  # enough tokens, since each has at least one byte
        tail = new_text(self._tokenizer, last_tokens)
        if _UNFINISHED in tail:  # with byte fallback, one partial character spoils its neighbours
            tail = b"".join(token_bytes(self._tokenizer, token) for token in last_tokens).decode(
                errors="replace"
            )
        return any(stop in tail for stop in self.stops)


def stop_condition(tokenizer: Tokenizer, stops: Sequence[str]) -> StopCondition:
    """Return the stop condition for a request with these stop strings."""
    return StopStrings(tokenizer, stops)


class TextStream:
    """Incremental detokeniser that emits neither partial characters nor any part of a stop string.

    Attributes:
        text: all text emitted so far.
        is_over: a stop string was found.
    """

    def __init__(self, tokenizer: Tokenizer, stops: Sequence[str] = ()) -> None:
        self._tokenizer = tokenizer
        self._stops = stops
        self._utf8 = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._context: list[int] = []
        self._held = ""
        self.text = ""
        self.is_over = False

    @property
    def is_holding(self) -> bool:
        """Whether a partial character, or the possible start of a stop string, is held back."""
        return bool(self._held or self._utf8.getstate()[0])

    def add(self, token: int) -> str:
        """Add a token, and return the new text that no later token can change."""
        if self.is_over:
            return ""
        # Decode together with the previous token, because in some decoders a space depends on it.
        context_text = new_text(self._tokenizer, [*self._context])
        extended_text = new_text(self._tokenizer, [*self._context, token])
        is_valid_utf8 = _UNFINISHED not in extended_text
        data = (
            extended_text[len(context_text) :].encode()
            if is_valid_utf8
            else token_bytes(self._tokenizer, token)
        )
        self._context = [token] if is_valid_utf8 else []
        return self._emit(self._held + self._utf8.decode(data), is_last=False)

    def finish(self) -> str:
        """Flush the remaining text after the last token."""
        rest = self._utf8.decode(b"", final=True)
        return "" if self.is_over else self._emit(self._held + rest, is_last=True)

    def _emit(self, text: str, *, is_last: bool) -> str:
        """Emit text up to a stop string, holding back a suffix that may be the start of one."""
        matches = [index for stop in self._stops if (index := text.find(stop)) >= 0]
        self._held = ""
        if matches:
            text = text[: min(matches)]
            self.is_over = True
        elif not is_last:
            num_held = max((_overlap(text, stop) for stop in self._stops), default=0)
            self._held = text[len(text) - num_held :]
            text = text[: len(text) - num_held]
        self.text += text
        return text


def whole_text(tokenizer: Tokenizer, ids: Sequence[int], stops: Sequence[str] = ()) -> str:
    """Decode all tokens of a sequence at once, to the same text that a ``TextStream`` would emit."""
    text = new_text(tokenizer, ids)
    if _UNFINISHED in text:
        stream = TextStream(tokenizer)
        text = "".join(map(stream.add, ids)) + stream.finish()
    return cut_at(text, stops)


def _overlap(text: str, stop: str) -> int:
    """Return the length of the longest suffix of a text that is a proper prefix of a stop string.

    >>> _overlap("a word. Que", "Question:")
    3
    """
    lengths = range(min(len(text), len(stop) - 1), 0, -1)
    return next((length for length in lengths if text.endswith(stop[:length])), 0)
