"""The fast encoder, ``gigatoken``, which ``Tokenizer`` uses where it is known to match ``tokenizers``.

    text ─┬─ only characters that both packages classify alike ──────────────► gigatoken
          └─ a character newer than Unicode 14, or treated differently ──────► tokenizers

The fast encoder is enabled only if it agrees with ``tokenizers`` on probe texts. A job checks it again on a
sample of its own input. ``translation`` adapts a tokenizer to it, ``added_tokens`` splits texts for it, and
``windows`` runs ``tokenizers`` in bounded memory.

The job's sample is the beginnings of up to 32 texts of each shard. Besides texts with a newer character,
``tokenizers`` gets those with one of 99 rare combining marks, with a byte that has no token, or with certain
added tokens, such as one that strips the spaces around it.
"""

import functools
import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.base.jit.memory import release_freed_memory
from tokenmill.base.system import read_private_bytes
from tokenmill.tokens.engine.added_tokens import AddedTokens
from tokenmill.tokens.engine.translation import SEPARATOR, Translation, translate

_FOLDED = "\u017f\u212a"
"""Long s and the Kelvin sign: not every regex engine case-folds them to s and k."""
_NEW_MARKS = (
    "7fd 898-89f 8ca-8d3 9fe c3c d3b-d3c eba 1715 1abf-1ace 1df6-1dfa a82c 10d24-10d27 10eab-10eac "
    "10f46-10f50 10f82-10f85 11070 1133b 1145e 11839-1183a 11930 1193d-1193e 11943 119e0 11a34 11a47 11a99 "
    "11d42 11d44-11d45 11d97 16ff0-16ff1 1e130-1e136 1e2ae 1e2ec-1e2ef"
)
"""Combining marks that NFC reorders or composes in ``gigatoken``, but not in ``tokenizers``.

The normalization tables of ``tokenizers`` are older than these marks.
"""
_BLOCK_CHARACTERS = 1 << 20
"""Number of characters that are checked at a time. Each takes four bytes."""
_LETTERS = re.compile(r"[^\W\d_]*+")
_MAX_CACHE_BYTES = 256 << 20
"""Memory growth at which the encoder is recreated: a quarter of what a tokenizing job requests."""
_MIN_CACHE_BYTES = 64 << 20
_MAX_CACHE_BYTES_PER_CHARACTER = 2
"""A cache that grows faster holds words that do not repeat, so it gets only the smaller budget."""
_MIN_RUN_IDS = 256
"""With this many ids for each border between chosen texts and others, slices are cheaper than a mask."""
_BORDER_PROBES = (b"a", b"b ", b" c\n", b"", b"\n1", b"2", "\u0301'".encode(), b"s")
"""Texts whose ids would change if joining them in a batch affected the encoding at their borders."""


@dataclass(frozen=True, kw_only=True)
class Encoded:
    """Concatenated ids of several texts."""

    ids: NDArray[np.uint32]
    """[N] the ids of all texts."""
    ends: NDArray[np.int64]
    """[D] one past the last id of each text."""

    @classmethod
    def of(cls, texts: Sequence[Any]) -> "Encoded":
        """Concatenate the id sequences of several texts."""
        ends = np.cumsum([len(ids) for ids in texts], dtype=np.int64)
        parts = [np.asarray(ids, dtype=np.uint32) for ids in texts]
        return cls(ids=np.concatenate(parts) if parts else np.zeros(0, np.uint32), ends=ends)

    def __len__(self) -> int:
        return len(self.ends)

    def text(self, index: int) -> NDArray[np.uint32]:
        """Return the ids of one text."""
        start = int(self.ends[index - 1]) if index else 0
        return self.ids[start : int(self.ends[index])]

    def count_ids(self) -> NDArray[np.int64]:
        """Return the number of ids in each text, as an array [D]."""
        lengths = self.ends.copy()
        lengths[1:] -= self.ends[:-1]
        return lengths

    def with_end(self, end_id: int, begin: Sequence[int] = ()) -> "Encoded":
        """Return a copy with ``end_id`` after each text and ``begin`` before it."""
        return self.between(begin, (end_id,))

    def between(self, begin: Sequence[int], end: Sequence[int]) -> "Encoded":
        """Return the texts with the ids ``begin`` before each and ``end`` after each."""
        num_added = len(begin) + len(end)
        if not num_added:
            return self
        ends = self.ends + num_added * np.arange(1, len(self) + 1)
        starts = np.concatenate([[0], ends])[:-1]
        ids = np.empty(len(self.ids) + num_added * len(self), np.uint32)
        is_text = np.ones(len(ids), bool)
        for offset, token in enumerate(end, -len(end)):
            ids[ends + offset] = token
            is_text[ends + offset] = False
        for offset, token in enumerate(begin):
            ids[starts + offset] = token
            is_text[starts + offset] = False
        ids[is_text] = self.ids
        return Encoded(ids=ids, ends=ends)

    def select(self, chosen: NDArray[np.bool_]) -> "Encoded":
        """Return the texts that a boolean mask [D] selects."""
        lengths = self.count_ids()
        ends = np.cumsum(lengths[chosen])
        # The indices at which runs of chosen texts start and end, in turn.
        borders = np.flatnonzero(np.diff(chosen, prepend=False, append=False))
        if len(borders) * _MIN_RUN_IDS > len(self.ids):
            return Encoded(ids=self.ids[np.repeat(chosen, lengths)], ends=ends)
        runs = np.where(borders > 0, self.ends[borders - 1], 0).reshape(-1, 2).tolist()
        return Encoded(
            ids=np.concatenate([self.ids[:0], *(self.ids[start:end] for start, end in runs)]), ends=ends
        )


@functools.cache
def _ambiguous_code_points() -> NDArray[np.bool_]:
    """Return a table of the code points on which ``gigatoken`` and ``tokenizers`` may disagree.

    They are those that Unicode 14 leaves unassigned, and those in ``_FOLDED`` and ``_NEW_MARKS``.
    """
    # After its first line, the file lists the code points at which assigned and unassigned ranges alternate.
    numbers = Path(__file__).with_name("unassigned.txt").read_text().partition("\n")[2]
    edges = [0, *(int(number, 16) for number in numbers.split()), sys.maxunicode + 1]
    table: NDArray[np.bool_] = np.repeat(np.arange(len(edges) - 1) % 2 == 1, np.diff(edges))
    table[list(map(ord, _FOLDED))] = True
    for span in _NEW_MARKS.split():
        first, _, last = span.partition("-")
        table[int(first, 16) : int(last or first, 16) + 1] = True
    return table


def is_fast_safe(text: str) -> bool:
    """Return whether ``gigatoken`` and ``tokenizers`` are known to classify a text's characters alike.

    The patterns of both packages know all characters of Unicode 14, since their versions are newer. Python's
    own tables are not used, because they may be newer.
    """
    if text.isascii():
        return True
    for start in range(0, len(text), _BLOCK_CHARACTERS):
        part = text[start : start + _BLOCK_CHARACTERS]
        codes = np.frombuffer(part.encode("utf-32-le", "surrogatepass"), np.uint32)
        if _ambiguous_code_points().take(codes[codes > 0x7F]).any():
            return False
    return True


def strip_common(utf8: bytes) -> str:
    """Return a text without ASCII and common punctuation. ``is_fast_safe`` needs only what is left.

    The punctuation is U+2000 to U+203F, which includes quotes and dashes. In English text, these are nearly
    all characters outside ASCII, and masking them costs much less than collecting them.

    >>> strip_common("“Grüße”".encode())
    'üß'
    """
    if utf8.isascii():
        return ""
    data = np.frombuffer(utf8, np.uint8)
    parts = []
    # ``compress`` takes eight bytes for each one that it keeps, so a long text is divided.
    for start in range(0, len(data), _BLOCK_CHARACTERS):
        block = data[start : start + _BLOCK_CHARACTERS]
        is_kept = block > 0x7F
        # In UTF-8, the punctuation is E2 80 and one more byte. A character across two blocks is kept whole.
        starts_punctuation = (block[:-2] == 0xE2) & (block[1:-1] == 0x80)
        is_kept[:-2] ^= starts_punctuation
        is_kept[1:-1] ^= starts_punctuation
        is_kept[2:] ^= starts_punctuation
        parts.append(block.compress(is_kept).data)
    return b"".join(parts).decode()


def may_have_huge_word(num_bytes: int) -> bool:
    """Return whether a text of some size is long enough for ``has_huge_word``."""
    return num_bytes > _BLOCK_CHARACTERS


def has_huge_word(*texts: str) -> bool:
    """Return whether any text has a word of millions of letters.

    The fast encoder would need 25 bytes for each letter. A run of one repeated letter does not count, since
    ``windows`` cannot split it for every tokenizer.
    """
    if not may_have_huge_word(sum(map(len, texts))):
        return False
    for text in texts:
        for end in range(_BLOCK_CHARACTERS, len(text), _BLOCK_CHARACTERS):
            start = end - _BLOCK_CHARACTERS
            is_one_word = _LETTERS.fullmatch(text, start, end)
            if is_one_word and text.count(text[start], start, end) < end - start:  # not one repeated letter
                return True
    return False


def _make_encoder(translated_json: bytes) -> Any:
    """Return a new ``gigatoken`` tokenizer, or raise a ``ValueError`` with the package's objection."""
    import gigatoken

    try:
        return gigatoken.Tokenizer.from_json(translated_json)
    except (RuntimeError, ValueError) as error:
        # The first line may end with a list of patterns, which is thousands of characters long.
        objection = str(error).partition("\n")[0].partition(", no fast pretokenizer")[0]
        raise ValueError(f"gigatoken refuses it ({textwrap.shorten(objection, 120)})") from error


def find_slow_reason(tokenizer_json: bytes, backend: Any) -> str:
    """Return why ``gigatoken`` does not support a tokenizer, or "" if it does or is not installed.

    This is much faster than ``FastEngine.load_translated``, because ``gigatoken`` gets no vocabulary.
    """
    try:
        import orjson

        config = orjson.loads(tokenizer_json)
        config["model"] |= {"vocab": {"<0x00>": 0}, "merges": []}
        translate(config, backend)
        _make_encoder(orjson.dumps(config))
    except ImportError:  # the nodes may have a package that this machine lacks
        return ""
    except ValueError as error:
        return str(error)
    return ""


class FastEngine:
    """Wraps a ``gigatoken`` tokenizer, to limit its memory and to encode batches quickly.

    The package caches every distinct word, and can neither report nor clear that cache. So the encoder is
    replaced with a new one when the process's memory has grown by a budget. That changes no id.

    A batch is encoded as one text, with an added token between its parts. For short texts that is twice as
    fast as one call for each. The package's own batch calls import ``awkward``, which takes 0.4 s, and are
    three times as slow with SentencePiece models.

    Args:
        encoder: the ``gigatoken`` tokenizer.
        renew: returns a new one. With None, the cache has no limit.
        translation: the additions with which that tokenizer was adapted, if any.

    Attributes:
        added: finds the added tokens that the encoder would get wrong.
    """

    def __init__(
        self, encoder: Any, renew: Callable[[], Any] | None = None, translation: Translation | None = None
    ) -> None:
        translation = translation or Translation(added=AddedTokens({}, {}))
        self._encoder = encoder
        self._renew = renew
        self._translation = translation
        self.added = translation.added
        self._may_join = False
        if translation.separator_id is not None:
            # Batches are joined only if that gives the same ids as separate calls.
            joined = self._encode_joined(_BORDER_PROBES, (translation.separator_id,))
            single = self._encode_each(_BORDER_PROBES, (translation.separator_id,))
            self._may_join = np.array_equal(joined.ids, single.ids)
        self._start_budget()

    def _start_budget(self) -> None:
        self._base_bytes = read_private_bytes()
        self._num_characters = 0
        self._next_check = _BLOCK_CHARACTERS

    def _limit_cache(self) -> None:
        """Recreate the encoder if the process has grown by more than the cache's budget."""
        if self._renew is None or self._num_characters < self._next_check:
            return
        self._next_check = self._num_characters + _BLOCK_CHARACTERS
        num_bytes = read_private_bytes()
        self._base_bytes = min(self._base_bytes, num_bytes)
        budget = max(_MIN_CACHE_BYTES, _MAX_CACHE_BYTES_PER_CHARACTER * self._num_characters)
        if num_bytes - self._base_bytes > min(budget, _MAX_CACHE_BYTES):
            self._encoder = self._renew()
            release_freed_memory()  # or else the freed cache would count as the base of the next budget
            self._start_budget()

    @classmethod
    def load_translated(cls, tokenizer_json: bytes, backend: Any) -> "FastEngine":
        """Load a ``tokenizer.json``, of which ``backend`` is the ``tokenizers.Tokenizer``.

        Raises:
            ImportError: ``gigatoken`` is not installed.
            ValueError: ``gigatoken`` does not support the tokenizer. The message says why.
        """
        import orjson  # a vocabulary has 100,000 entries, and json takes a third of a worker's startup

        config = orjson.loads(tokenizer_json)
        translation = translate(config, backend)
        renew = functools.partial(_make_encoder, orjson.dumps(config))
        return cls(renew(), renew, translation)

    def encode(self, texts: Sequence[str], utf8: Sequence[bytes] = (), end: Sequence[int] = ()) -> Encoded:
        """Encode texts that are ``is_fast_safe``, on the calling thread.

        The arguments are those of ``Tokenizer.encode_flat``. The ids of the texts that ``find_missing_bytes``
        lists are not valid.
        """
        self._limit_cache()
        self._num_characters += sum(map(len, texts))
        encode = self._encode_joined if self._may_join and len(texts) > 1 else self._encode_each
        encoded = encode(utf8 or [text.encode() for text in texts], end)
        assert len(encoded) == len(texts)
        return encoded

    @property
    def takes_joined(self) -> bool:
        """True if ``encode_joined`` may be used, since no text has to be split at an added token first."""
        return self._may_join and not self.added.needs_search

    def encode_joined(self, parts: Iterable[bytes], end: Sequence[int]) -> Encoded:
        """Encode like ``encode``, but texts in UTF-8 of which each is followed by ``SEPARATOR``.

        ``parts`` must not be empty, and each part must hold whole texts.
        """
        self._limit_cache()
        part_ids = []
        for utf8 in parts:
            self._num_characters += len(utf8)
            part_ids.append(self._encode_text(utf8))
        return self._split_at_separators(np.concatenate(part_ids), end)

    def find_missing_bytes(self, encoded: Encoded) -> list[int]:
        """Return the indices of the encoded texts that have a byte without a token.

        ``tokenizers`` drops or replaces such a byte before it merges, which changes the tokens around it.
        """
        placeholders = self._translation.missing_bytes
        if not placeholders or encoded.ids.max(initial=0) < placeholders.start:
            return []
        positions = np.flatnonzero(encoded.ids >= placeholders.start)
        return sorted(set(np.searchsorted(encoded.ends, positions, side="right").tolist()))

    def _encode_text(self, utf8: bytes) -> NDArray[np.uint32]:
        """Encode one text, and replace the placeholders of digits with their real ids."""
        ids: NDArray[np.uint32] = self._encoder.encode(utf8)
        digit_ids = self._translation.digit_ids
        if not digit_ids:
            return ids
        parts = []
        start = 0
        for position in np.flatnonzero(ids >= self._translation.missing_bytes.stop).tolist():
            parts += [ids[start:position], digit_ids[int(ids[position])]]
            start = position + 1
        return np.concatenate([*parts, ids[start:]]) if parts else ids

    def _encode_each(self, utf8: Sequence[bytes], end: Sequence[int]) -> Encoded:
        return Encoded.of(list(map(self._encode_text, utf8))).between((), end)

    def _encode_joined(self, utf8: Sequence[bytes], end: Sequence[int]) -> Encoded:
        return self._split_at_separators(self._encode_text(SEPARATOR.encode().join([*utf8, b""])), end)

    def _split_at_separators(self, ids: NDArray[np.uint32], end: Sequence[int]) -> Encoded:
        is_separator = ids == self._translation.separator_id
        separator_indices = np.flatnonzero(is_separator)
        if len(end) == 1:  # the usual case needs no copy
            ids[separator_indices] = end[0]
            return Encoded(ids=ids, ends=separator_indices + 1)
        return Encoded(
            ids=ids[~is_separator], ends=separator_indices - np.arange(len(separator_indices))
        ).between((), end)
