"""Prepare packed texts for the fast tokenizer in one kernel call, without decoding them.

Decoding a text and encoding it again would take as long as tokenizing it.
"""

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from tokenmill.base.jit import compiled_inline, compiled_lean
from tokenmill.base.jit.arrays import append_to
from tokenmill.data.packed_texts import Bytes, Offsets, PackedTexts
from tokenmill.tokens.engine.translation import SEPARATOR

_SEPARATOR_BYTES = np.frombuffer(SEPARATOR.encode(), np.uint8)
_OPENING_BRACKET = ord("<")
_PART_BYTES = 1 << 17
"""The encoder is faster if a call's text and ids leave room for its tables in the processor's cache."""


class JoinedTexts(NamedTuple):
    """The arguments of ``Tokenizer.encode_joined``, and the texts that need a closer look."""

    parts: Iterator[bytes]
    """All texts, each followed by the fast encoder's separator, in parts of about ``_PART_BYTES``."""
    rare_utf8: bytes
    """The texts that have other characters than Latin-1 and the punctuation from U+2000 to U+203F."""
    with_tags: list[int]
    """The indices of the texts that may be HTML, judging by a ``<`` and by their first character."""


def join_texts(texts: PackedTexts) -> JoinedTexts:
    """Join one or more texts in valid UTF-8."""
    ends = (texts.sizes + len(_SEPARATOR_BYTES)).cumsum()
    joined = np.empty(ends[-1], np.uint8)
    rare = np.empty(ends[-1], np.uint8)
    has_tags = np.empty(len(texts), np.bool_)
    num_rare_bytes = _join(texts.data, texts.starts, texts.ends, joined, rare, has_tags)
    rare_utf8 = rare[:num_rare_bytes].tobytes()
    return JoinedTexts(_cut_parts(joined, ends), rare_utf8, np.flatnonzero(has_tags).tolist())


def _cut_parts(joined: Bytes, ends: Offsets) -> Iterator[bytes]:
    """Cut joined texts at some of their ``ends``. Each part is copied just before it is encoded."""
    part_numbers = ends // _PART_BYTES
    cuts = ends[:-1][part_numbers[1:] > part_numbers[:-1]].tolist()
    for start, end in itertools.pairwise([0, *cuts, len(joined)]):
        yield joined[start:end].tobytes()


@compiled_lean
def _join(
    data: Bytes, starts: Offsets, ends: Offsets, joined: Bytes, rare: Bytes, has_tags: NDArray[np.bool_]
) -> int:
    """Fill the last three arrays for ``JoinedTexts``, and return the number of bytes in ``rare``."""
    joined_size = 0
    rare_size = 0
    for row in range(len(ends)):
        text = data[starts[row] : ends[row]]
        joined_size = append_to(joined, joined_size, text)
        joined_size = append_to(joined, joined_size, _SEPARATOR_BYTES)
        is_rare, has_bracket = _examine(text)
        if is_rare:
            rare_size = append_to(rare, rare_size, text)
        has_tags[row] = has_bracket and _may_begin_page(text)
    return rare_size


@compiled_inline
def _may_begin_page(text: Bytes) -> bool:
    """Return whether a text's first character may be ``<`` or whitespace.

    Only the commonest other characters are ruled out: visible ASCII, and the dashes and quotes from U+2010 to
    U+201F.
    """
    if text[0] == 0xE2:
        return not (text[1] == 0x80 and 0x90 <= text[2] <= 0x9F)
    return bool(text[0] == _OPENING_BRACKET or not ord("!") <= text[0] <= ord("~"))


@compiled_inline
def _examine(text: Bytes) -> tuple[bool, bool]:
    """Return whether a text has a rare character, and whether it has a ``<`` before its last byte.

    Latin-1 has no byte from C4 on, and the punctuation begins with E2 80. The loop has no branches, so that
    it compiles to vector instructions.
    """
    is_rare = False
    has_bracket = False
    for index in range(len(text) - 1):
        byte = text[np.uint64(index)]
        is_rare |= (byte >= 0xC4) & ((byte != 0xE2) | (text[np.uint64(index + 1)] != 0x80))
        has_bracket |= byte == _OPENING_BRACKET
    return is_rare, has_bracket
