"""Encode long texts with ``tokenizers`` in bounded memory. It needs up to 200 bytes per byte of text.

    ──────── window ────────────────────────────────┐
                 │ ignored │ compared │   ignored   │
                 └──────────────────────── next window ────────

A long text is encoded in overlapping windows. Each window begins at a place where the pre-tokenizer split the
previous one. The tokens at a window's edges are ignored, because a tokenizer may put a space before a text,
and an edge may split a word or an added token. Two windows are joined only where they give the same tokens at
the same positions. If they do not, the text is encoded again with larger windows, in the worst case as a
whole.

BPE windows can also be joined inside a word: a token sequence is a word's encoding if every pair of
neighbours is the encoding of its own text. Gene sequences need that, and so do tokenizers without a
pre-tokenizer.
"""

import bisect
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

WINDOW_CHARACTERS = 1 << 17
_MARGINS_PER_WINDOW = 256
"""A window's size in margins. Each of the three parts of an overlap is at least one margin long."""
_WORD_END = re.compile(r"(?<=\w)[ \n]")
_WINDOWS_PER_GROUP = 2
"""Texts up to the size of this many windows are encoded whole and together, which is faster."""


def encode_texts(backend: Any, texts: Sequence[str]) -> list[NDArray[np.uint32]]:
    """Return the ids that a ``tokenizers.Tokenizer`` gives each text, without special tokens."""
    ids = []
    for group in _group_texts(texts):
        if len(group[0]) > _WINDOWS_PER_GROUP * WINDOW_CHARACTERS:
            ids.append(encode_in_windows(backend, group[0], with_spans=False)[:, 0])
        else:
            encodings = backend.encode_batch_fast(group, add_special_tokens=False)
            ids += [np.array(encoding.ids, np.uint32) for encoding in encodings]
    return ids


def _group_texts(texts: Sequence[str]) -> Iterator[list[str]]:
    """Yield the texts in order: short ones in groups, and each long one alone."""
    capacity = _WINDOWS_PER_GROUP * WINDOW_CHARACTERS
    group: list[str] = []
    used = 0
    for text in texts:
        if group and used + len(text) > capacity:
            yield group
            group = []
            used = 0
        group.append(text)
        used += len(text)
    if group:
        yield group


def encode_in_windows(backend: Any, text: str, *, with_spans: bool) -> NDArray[np.uint32]:
    """Encode a text of any length, and return its N token ids as an array [N, 1].

    With ``with_spans`` the array is [N, 3], and also holds each token's character range [start, end).
    """
    size = WINDOW_CHARACTERS
    while True:
        rows = _join_windows(backend, text, size, with_spans)
        if rows is not None:
            return rows
        size *= 4


class _Tokens:
    """The tokens of a part of a text. Positions count the characters of the whole text."""

    def __init__(self, backend: Any, text: str, start: int, size: int) -> None:
        self.start = start
        self.end = start + size
        self._encoding = backend.encode(text[start : self.end], add_special_tokens=False)
        self.ids = self._encoding.ids

    def position(self, index: int) -> int:
        """Return the position at which a token begins."""
        return self.start + int(self._encoding.token_to_chars(index)[0])

    def between(self, start: int, end: int) -> range:
        """Return the indices of the tokens that begin in [start, end)."""
        indices = range(len(self.ids))
        return range(*(bisect.bisect_left(indices, bound, key=self.position) for bound in (start, end)))

    def begins_word(self, index: int) -> bool:
        """Return whether the pre-tokenizer has cut before a token."""
        word_of = self._encoding.token_to_word
        return index > 0 and word_of(index) != word_of(index - 1)

    def describe(self, indices: range) -> list[tuple[int, int, bool]]:
        """Return the id, position and word start of some tokens, on which two windows must agree."""
        return [(self.ids[index], self.position(index), self.begins_word(index)) for index in indices]

    def rows(self) -> NDArray[np.uint32]:
        """Return [N, 3] ids and spans."""
        spans = np.array(self._encoding.offsets, np.uint32).reshape(-1, 2)
        return np.column_stack([np.array(self.ids, np.uint32), spans + np.uint32(self.start)])


class _Window(NamedTuple):
    """The encoded rows of a window of a text, and the tokens near its start (head) and its end (tail)."""

    rows: NDArray[np.uint32]
    head: _Tokens
    tail: _Tokens


def _encode_window(backend: Any, text: str, start: int, size: int, with_spans: bool) -> _Window:
    """Encode one window of a text.

    Computing token positions doubles the time, so if possible they are computed only for the window's edges.
    """
    margin = size // _MARGINS_PER_WINDOW
    end = start + size
    # The tail begins after a word, so that it groups digits as the whole window does.
    word_end = _WORD_END.search(text, end - 6 * margin, end - 5 * margin)
    if not with_spans and (word_end or end >= len(text)):
        ids = backend.encode_batch_fast([text[start:end]], add_special_tokens=False)[0].ids
        tail_start = word_end.start() if word_end else end
        head = _Tokens(backend, text, start, 5 * margin)
        tail = _Tokens(backend, text, tail_start, end - tail_start)
        # Use the edges only if they agree with the window's ids, apart from the margins where they were cut.
        first_ids = head.ids[: head.between(start, start + 4 * margin).stop]
        last_ids = tail.ids[tail.between(end - 4 * margin, end).start :]
        if ids[: len(first_ids)] == first_ids and ids[len(ids) - len(last_ids) :] == last_ids:
            return _Window(np.array(ids, np.uint32).reshape(-1, 1), head, tail)
    whole = _Tokens(backend, text, start, size)
    return _Window(
        whole.rows() if with_spans else np.array(whole.ids, np.uint32).reshape(-1, 1), whole, whole
    )


def _join_windows(backend: Any, text: str, size: int, with_spans: bool) -> NDArray[np.uint32] | None:
    """Encode a text in windows of one size, or return None if two windows cannot be joined."""
    margin = size // _MARGINS_PER_WINDOW
    is_bpe = type(backend.model).__name__ == "BPE"
    rows, _, tail = _encode_window(backend, text, 0, size, with_spans)
    first_row = 0  # the current window's rows before this one came from the previous window
    parts = []
    while tail.end < len(text):
        # Start the next window three to four margins before the end of this one, at a word if possible.
        candidates = tail.between(tail.end - 4 * margin, tail.end - 3 * margin)
        if not candidates or _is_blank_run(text[tail.end - margin : tail.end]):
            return None
        start_token = next(filter(tail.begins_word, candidates), candidates[0])
        next_window = _encode_window(backend, text, tail.position(start_token), size, with_spans)
        seam = _find_seam(tail, next_window.head, margin, is_bpe)
        if seam is None:
            return None
        # Keep this window's rows up to the seam, and continue with the next window from there.
        index_in_tail, index_in_head = seam
        tail_start_row = len(rows) - len(tail.ids)
        parts.append(rows[first_row : tail_start_row + index_in_tail])
        rows, _, tail = next_window
        first_row = index_in_head
    return np.concatenate([*parts, rows[first_row:]])


def _is_blank_run(text: str) -> bool:
    """Return whether a text is white space without a line break.

    How such a run ends affects how its start is split, so windows cannot be joined inside it.
    """
    return text.isspace() and "\n" not in text and "\r" not in text


def _find_seam(left: _Tokens, right: _Tokens, margin: int, is_bpe: bool) -> tuple[int, int] | None:
    """Find a token at which two overlapping windows can be joined, or return None.

    Returns that token's index in the left and in the right window's edge.
    """
    compared = (left.end - 2 * margin, left.end - margin)
    in_left = left.between(*compared)
    in_right = right.between(*compared)
    if not in_left or left.describe(in_left) != right.describe(in_right):
        return None
    for seam in zip(in_left, in_right, strict=True):
        if is_bpe or left.begins_word(seam[0]):
            return seam
    return None
