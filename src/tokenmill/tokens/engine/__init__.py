"""The fast encoder, ``gigatoken``, used wherever it is known to match ``tokenizers``.

    text ─┬─ characters that both packages classify the same ──► gigatoken
          └─ one of a new version of Unicode, or folded differently ──► tokenizers

It is enabled only if it agrees with ``tokenizers`` on probe texts; a job checks it again on a sample of its
own input. ``added_tokens`` cuts texts for it, and ``windows`` runs ``tokenizers`` in bounded memory.
"""

import contextlib
import functools
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.base.system import read_private_bytes
from tokenmill.native.memory import release_freed_memory

__all__ = ["Encoded"]

_FOLDED = "\u017f\u212a"
"""Long s and the Kelvin sign: not every regex engine case-folds them to s and k."""
_BLOCK_CHARACTERS = 1 << 20
"""Characters checked at a time; four bytes each."""
_LETTERS = re.compile(r"[^\W\d_]*+")
_MAX_CACHE_BYTES = 256 << 20
"""Growth of the process at which the encoder is renewed: a quarter of what a tokenizing job asks for."""
_MIN_CACHE_BYTES = 64 << 20
_MAX_CACHE_BYTES_PER_CHARACTER = 2
"""A cache that grows faster holds words that do not repeat, so it gets only the smaller budget."""
_SEPARATOR = "\U0010ffff"
"""Unicode never assigns this character, so no text that ``is_fast_safe`` has it."""
_BORDER_PROBES = (b"a", b"b ", b" c\n", b"", b"\n1", b"2", "\u0301'".encode(), b"s")
"""Texts whose ids would change if the encoder saw their neighbours, or treated only the first as a start."""


@dataclass(frozen=True, kw_only=True)
class Encoded:
    """Concatenated ids of several texts."""

    ids: NDArray[np.uint32]
    """[N] ids, without end tokens."""
    ends: NDArray[np.int64]
    """[D] one past the last id of each text."""

    @classmethod
    def of(cls, texts: Sequence[Any]) -> "Encoded":
        """From ids per text."""
        ends = np.cumsum([len(ids) for ids in texts], dtype=np.int64)
        parts = [np.asarray(ids, dtype=np.uint32) for ids in texts]
        return cls(ids=np.concatenate(parts) if parts else np.zeros(0, np.uint32), ends=ends)

    def __len__(self) -> int:
        return len(self.ends)

    def text(self, index: int) -> NDArray[np.uint32]:
        """Ids of one text."""
        start = int(self.ends[index - 1]) if index else 0
        return self.ids[start : int(self.ends[index])]

    def count_ids(self) -> NDArray[np.int64]:
        """Return [D] the length of each text."""
        lengths = self.ends.copy()
        lengths[1:] -= self.ends[:-1]
        return lengths

    def with_end(self, end_id: int, begin: Sequence[int] = ()) -> "Encoded":
        """A copy with ``end_id`` after each text and ``begin`` before it."""
        return self.between(begin, (end_id,))

    def between(self, begin: Sequence[int], end: Sequence[int]) -> "Encoded":
        """The texts with these ids before and after each."""
        added = len(begin) + len(end)
        if not added:
            return self
        ends = self.ends + added * np.arange(1, len(self) + 1)
        starts = np.concatenate([[0], ends])[:-1]
        ids = np.empty(len(self.ids) + added * len(self), np.uint32)
        is_text = np.ones(len(ids), bool)
        for offset, token in enumerate(end, -len(end)):
            ids[ends + offset], is_text[ends + offset] = token, False
        for offset, token in enumerate(begin):
            ids[starts + offset], is_text[starts + offset] = token, False
        ids[is_text] = self.ids
        return Encoded(ids=ids, ends=ends)

    def select(self, chosen: NDArray[np.bool_]) -> "Encoded":
        """The texts selected by a mask [D]."""
        lengths = self.count_ids()
        return Encoded(ids=self.ids[np.repeat(chosen, lengths)], ends=np.cumsum(lengths[chosen]))


@functools.cache
def _unsure() -> NDArray[np.bool_]:
    """Whether the packages may differ on each character: it is unassigned in Unicode 14, or folded."""
    numbers = Path(__file__).with_name("unassigned.txt").read_text().partition("\n")[2]
    edges = [0, *(int(number, 16) for number in numbers.split()), sys.maxunicode + 1]
    table: NDArray[np.bool_] = np.repeat(np.arange(len(edges) - 1) % 2 == 1, np.diff(edges))
    table[list(map(ord, _FOLDED))] = True
    return table


def is_fast_safe(text: str) -> bool:
    """Whether both packages are known to classify a text's characters identically.

    Unicode 14 is older than either package's, so both know all its characters. Python's own may be newer.
    """
    if text.isascii():
        return True
    for start in range(0, len(text), _BLOCK_CHARACTERS):
        part = text[start : start + _BLOCK_CHARACTERS]
        codes = np.frombuffer(part.encode("utf-32-le", "surrogatepass"), np.uint32)
        if _unsure().take(codes[codes > 0x7F]).any():
            return False
    return True


def strip_ascii(utf8: bytes) -> str:
    """Return the characters outside ASCII, which are all that ``is_fast_safe`` needs of a text.

    >>> strip_ascii("Grüße".encode())
    'üß'
    """
    data = np.frombuffer(utf8, np.uint8)
    # ``compress`` takes eight bytes for each one that it keeps, so a long text is divided.
    blocks = (data[start : start + _BLOCK_CHARACTERS] for start in range(0, len(data), _BLOCK_CHARACTERS))
    return b"".join([block.compress(block > 0x7F).data for block in blocks]).decode()


def has_huge_word(*texts: str) -> bool:
    """Whether a text has a word of millions of letters, for each of which the fast encoder takes 25 bytes.

    A run of one letter does not count, since ``windows`` cannot divide it for every tokenizer.
    """
    long_texts = [text for text in texts if len(text) > _BLOCK_CHARACTERS]
    for text in long_texts:
        for end in range(_BLOCK_CHARACTERS, len(text), _BLOCK_CHARACTERS):
            start = end - _BLOCK_CHARACTERS
            if _LETTERS.fullmatch(text, start, end) and text.count(text[start], start, end) < end - start:
                return True
    return False


class FastEngine:
    """Wrapper of a ``gigatoken`` tokenizer.

    The package keeps every distinct word, and can neither report nor clear that cache. So the encoder is
    replaced by the result of ``renew`` when the process has grown by a budget. That changes no id.

    A batch is encoded as one text, with an added token between its parts. That is twice as fast for short
    texts as a call for each. The package's own calls for batches import ``awkward``, which takes 0.4 s, and
    are three times as slow with SentencePiece's models.
    """

    def __init__(self, encoder: Any, renew: Callable[[], Any] | None = None) -> None:
        self._encoder = encoder
        self._renew = renew
        self._separator_id = encoder.vocab_size - 1
        joined = self._encode_joined(_BORDER_PROBES, (self._separator_id,))
        single = self._encode_each(_BORDER_PROBES, (self._separator_id,))
        self._may_join = np.array_equal(joined.ids, single.ids)
        self._start_budget()

    def _start_budget(self) -> None:
        self._base_bytes = read_private_bytes()
        self._num_characters = 0
        self._next_check = _BLOCK_CHARACTERS

    def _limit_cache(self) -> None:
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
    def load(cls, tokenizer_json: bytes) -> "FastEngine | None":
        """The encoder of a ``tokenizer.json``; None if the package is missing or does not support it."""
        with contextlib.suppress(ImportError, RuntimeError, ValueError):
            import gigatoken
            import orjson  # a vocabulary has 100,000 entries, and json takes a third of a worker's startup

            # Without its added tokens the encoder cannot match them in a text.
            plain = orjson.loads(tokenizer_json) | {"added_tokens": [], "truncation": None, "padding": None}
            model = plain["model"]
            if "merges" in model and not model.get("byte_fallback"):  # SentencePiece marks a text's start
                flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized", "special"), False)
                separator_id = max(model["vocab"].values()) + 1
                plain["added_tokens"] = [{"id": separator_id, "content": _SEPARATOR, **flags}]
            make = functools.partial(gigatoken.Tokenizer.from_json, orjson.dumps(plain))
            return cls(make(), make)
        return None

    def encode(self, texts: Sequence[str], utf8: Sequence[bytes] = (), end: Sequence[int] = ()) -> Encoded:
        """Ids of texts that ``is_fast_safe``, on the calling thread; see ``Tokenizer.encode_flat``."""
        self._limit_cache()
        self._num_characters += sum(map(len, texts))
        encode = self._encode_joined if self._may_join and len(texts) > 1 else self._encode_each
        encoded = encode(utf8 or [text.encode() for text in texts], end)
        assert len(encoded) == len(texts)
        return encoded

    def _encode_each(self, utf8: Sequence[bytes], end: Sequence[int]) -> Encoded:
        return Encoded.of(list(map(self._encoder.encode, utf8))).between((), end)

    def _encode_joined(self, utf8: Sequence[bytes], end: Sequence[int]) -> Encoded:
        ids = self._encoder.encode(_SEPARATOR.encode().join([*utf8, b""]))
        is_separator = ids == self._separator_id
        places = np.flatnonzero(is_separator)
        if len(end) == 1:  # the usual case needs no copy
            ids[places] = end[0]
            return Encoded(ids=ids, ends=places + 1)
        return Encoded(ids=ids[~is_separator], ends=places - np.arange(len(places))).between((), end)
