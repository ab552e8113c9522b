"""Encoding with ``tokenizers`` in bounded memory; the package takes up to 200 bytes for each byte of a text.

    ──────── window ────────────────────────────────┐
                 │ ignored │ compared │   ignored   │
                 └──────────────────────── next window ────────

A long text is encoded in overlapping windows. Each begins where the pre-tokenizer cut the one before. The
tokens at a window's edges are ignored: a tokenizer may put a space before a text, and an edge may split a
word or an added token. Two windows are joined only where they give the same tokens at the same places. If
they do not, the text is encoded again with larger windows, in the worst case as a whole.

BPE can also be joined inside a word, because tokens are a word's encoding if every two neighbours are the
encoding of their own text. Gene sequences need that, and so do tokenizers without a pre-tokenizer.
"""

import bisect
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

__all__: list[str] = []

WINDOW_CHARACTERS = 1 << 16
_MARGINS_PER_WINDOW = 128
"""Each of the three parts of an overlap is at least one margin long."""
_WINDOWS_PER_GROUP = 4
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
    """Return [N, 1] ids of a text, or [N, 3] with the first character of each and one past its last."""
    size = WINDOW_CHARACTERS
    while True:
        rows = _join_windows(backend, text, size, with_spans)
        if rows is not None:
            return rows
        size *= 4


class _Window:
    """The tokens of a part of a text. Positions count the characters of the whole text."""

    def __init__(self, backend: Any, text: str, start: int, size: int) -> None:
        self.start = start
        self.end = start + size
        self._encoding = backend.encode(text[start : self.end], add_special_tokens=False)
        self._ids = self._encoding.ids

    def position(self, index: int) -> int:
        """Return the position at which a token begins."""
        return self.start + int(self._encoding.token_to_chars(index)[0])

    def between(self, start: int, end: int) -> range:
        """Return the indices of the tokens that begin in [start, end)."""
        indices = range(len(self._ids))
        return range(*(bisect.bisect_left(indices, each, key=self.position) for each in (start, end)))

    def begins_word(self, index: int) -> bool:
        """Return whether the pre-tokenizer has cut before a token."""
        word_of = self._encoding.token_to_word
        return index > 0 and word_of(index) != word_of(index - 1)

    def describe(self, indices: range) -> list[tuple[int, int, bool]]:
        """Return all that two windows must agree on."""
        return [(self._ids[index], self.position(index), self.begins_word(index)) for index in indices]

    def rows(self, tokens: slice, with_spans: bool) -> NDArray[np.uint32]:
        """Return some tokens as ``encode_in_windows`` does."""
        ids = np.array(self._ids[tokens], np.uint32).reshape(-1, 1)
        if not with_spans:
            return ids
        spans = np.array(self._encoding.offsets[tokens], np.uint32).reshape(-1, 2)
        return np.hstack([ids, spans + np.uint32(self.start)])


def _join_windows(backend: Any, text: str, size: int, with_spans: bool) -> NDArray[np.uint32] | None:
    """Encode a text in windows of one size; None if two of them cannot be joined."""
    margin = size // _MARGINS_PER_WINDOW
    is_bpe = type(backend.model).__name__ == "BPE"
    window = _Window(backend, text, 0, size)
    first = 0
    parts = []
    while window.end < len(text):
        starts = window.between(window.end - 4 * margin, window.end - 3 * margin)
        if not starts or _is_blank_run(text[window.end - margin : window.end]):
            return None
        start = next(filter(window.begins_word, starts), starts[0])
        following = _Window(backend, text, window.position(start), size)
        seam = _find_seam(window, following, margin, is_bpe)
        if seam is None:
            return None
        parts.append(window.rows(slice(first, seam[0]), with_spans))
        window = following
        first = seam[1]
    return np.concatenate([*parts, window.rows(slice(first, None), with_spans)])


def _is_blank_run(text: str) -> bool:
    """Return whether a text is blanks in one line: the end of such a run decides on the cut at its start."""
    return text.isspace() and "\n" not in text and "\r" not in text


def _find_seam(left: _Window, right: _Window, margin: int, is_bpe: bool) -> tuple[int, int] | None:
    """Return the index, in each window, of the first token that is taken from the right one."""
    compared = (left.end - 2 * margin, left.end - margin)
    in_left = left.between(*compared)
    in_right = right.between(*compared)
    if not in_left or left.describe(in_left) != right.describe(in_right):
        return None
    for seam in zip(in_left, in_right, strict=True):
        if is_bpe or left.begins_word(seam[0]):
            return seam
    return None
