"""Prepare packed texts for the fast tokenizer in one kernel call, without decoding them.

Decoding a text and encoding it again would take as long as tokenizing it.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from tokenmill.data.packed_texts import Bytes, Offsets, PackedTexts
from tokenmill.native import compiled_inline, compiled_lean
from tokenmill.tokens.engine.translation import SEPARATOR

__all__: list[str] = []

_SEPARATOR_BYTES = np.frombuffer(SEPARATOR.encode(), np.uint8)
_OPENING_BRACKET = ord("<")


class JoinedTexts(NamedTuple):
    """The arguments of ``Tokenizer.encode_joined``, and the texts that need a closer look."""

    utf8: bytes
    """All texts, each followed by the fast encoder's separator."""
    rare_utf8: bytes
    """The texts that have other characters than Latin-1 and the punctuation from U+2000 to U+203F."""
    with_tags: list[int]
    """The indices of the texts that may be HTML, since they have a ``<`` and begin with no letter."""


def join_texts(texts: PackedTexts) -> JoinedTexts:
    """Join texts in valid UTF-8."""
    num_bytes = int(texts.sizes.sum())
    joined = np.empty(num_bytes + len(texts) * len(_SEPARATOR_BYTES), np.uint8)
    rare = np.empty(num_bytes, np.uint8)
    has_tags = np.empty(len(texts), np.bool_)
    num_rare_bytes = _join(texts.data, texts.starts, texts.ends, joined, rare, has_tags)
    return JoinedTexts(joined.tobytes(), rare[:num_rare_bytes].tobytes(), np.flatnonzero(has_tags).tolist())


@compiled_lean
def _join(
    data: Bytes, starts: Offsets, ends: Offsets, joined: Bytes, rare: Bytes, has_tags: NDArray[np.bool_]
) -> int:
    """Fill the last three arrays for ``JoinedTexts``, and return the number of bytes in ``rare``."""
    joined_size = 0
    rare_size = 0
    for row in range(len(ends)):
        text = data[starts[row] : ends[row]]
        joined_size = _append(text, joined, joined_size)
        joined_size = _append(_SEPARATOR_BYTES, joined, joined_size)
        is_rare, has_bracket = _examine(text)
        if is_rare:
            rare_size = _append(text, rare, rare_size)
        has_tags[row] = has_bracket and not ord("a") <= (text[0] | 0x20) <= ord("z")
    return rare_size


@compiled_inline
def _append(source: Bytes, target: Bytes, size: int) -> int:
    for index in range(len(source)):
        target[np.uint64(size + index)] = source[np.uint64(index)]
    return size + len(source)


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
