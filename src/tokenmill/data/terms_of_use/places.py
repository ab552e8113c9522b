"""A Numba kernel that scans a page once for the few positions that may state an opt-out or a licence.

``tags`` parses only the tags at these positions. The scan has two stages: a cheap test of three bytes rules
out whole blocks of the page, and the positions that pass are then compared with the full words.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inline, compiled_inner, compiled_lean

_Bytes = npt.NDArray[np.uint8]
_STRIDE = 256
"""Size of a block that is ruled out at once, by a branch-free loop that compiles to vector instructions."""
_TAG_OPEN = np.uint8(ord("<"))
_LOWER_CASE = np.uint8(0x20)
"""The bit that turns an ASCII letter into lower case."""
_C, _L, _M, _N, _V = np.frombuffer(b"clmnv", np.uint8)
_LICENSE = np.frombuffer(b"license", np.uint8)
_PUBLIC_DOMAIN = np.frombuffer(b"creativecommons.org/publicdomain/", np.uint8)
_BEFORE_VEC = len("creati")
"""Offset in ``_PUBLIC_DOMAIN`` of "vecom", the part that ``_may_begin_candidate`` detects."""
_META_WORDS = np.array(
    [int.from_bytes(word) for word in b"noai noml noim noin none noar noca nosn tdm- lice .rig".split()]
)
"""The first four bytes of each word that makes a meta tag worth parsing."""


@compiled
def find_places(page: _Bytes) -> list[int]:
    """Return the ascending offsets of licence words, and of ``<m…`` tags that have a relevant word.

    The licence words are "license" in any case, and the Creative Commons URL of the public domain.
    """
    positions = []
    size = len(page)
    for start in range(0, size, _STRIDE):
        # The cheap test reads four bytes ahead, so it cannot rule out the page's last block.
        if start + _STRIDE + 4 <= size and not _block_may_have_candidate(page, start):
            continue
        for position in range(start, min(start + _STRIDE, size - 4)):
            if _may_begin_candidate(page, position) and _is_candidate(page, position):
                positions.append(position)  # noqa: PERF401 - Numba has no generator expressions
    return positions


@compiled_inline
def _may_begin_candidate(page: _Bytes, position: int) -> bool:
    """Return whether ``<m``, ``l?c?n`` (license) or ``v?c?m`` (creativecommons) starts here, in any case."""
    byte = page[np.uint64(position)]
    first = byte | _LOWER_CASE
    second = page[np.uint64(position + 1)] | _LOWER_CASE
    third = page[np.uint64(position + 2)] | _LOWER_CASE
    fifth = page[np.uint64(position + 4)] | _LOWER_CASE
    is_word = (third == _C) & (((first == _L) & (fifth == _N)) | ((first == _V) & (fifth == _M)))
    return bool(is_word | ((byte == _TAG_OPEN) & (second == _M)))


@compiled_inner
def _block_may_have_candidate(page: _Bytes, start: int) -> bool:
    """Return whether the cheap test passes anywhere in the block that begins at ``start``."""
    found = False
    for offset in range(_STRIDE):
        found |= _may_begin_candidate(page, start + offset)
    return found


@compiled_inner
def _is_candidate(page: _Bytes, position: int) -> bool:
    """Return whether a relevant ``<m…`` tag or a licence word is at a position that passed the cheap test."""
    if page[position] == _TAG_OPEN:
        return _has_meta_word(page, position)
    is_license = _has_word_at(page, position, _LICENSE, _LOWER_CASE)
    return is_license or _has_word_at(page, position - _BEFORE_VEC, _PUBLIC_DOMAIN, np.uint8(0))


@compiled_inner
def _has_word_at(page: _Bytes, position: int, word: _Bytes, case_bit: np.uint8) -> bool:
    """Return whether ``word`` is at a position. A ``case_bit`` of 0x20 ignores case, and 0 does not."""
    if position < 0 or position + len(word) > len(page):
        return False
    offset = 0
    while offset < len(word) and page[position + offset] | case_bit == word[offset]:
        offset += 1
    return offset == len(word)


@compiled_lean
def _has_meta_word(page: _Bytes, start: int) -> bool:
    """Return whether one of ``_META_WORDS`` occurs between ``start`` and the next tag."""
    window = 0  # the last four bytes, in lower case
    found = False
    for position in range(start + 1, len(page)):
        if page[np.uint64(position)] == _TAG_OPEN:
            break
        window = (window << 8 | page[np.uint64(position)] | 0x20) & 0xFFFFFFFF
        for index in range(len(_META_WORDS)):
            found |= window == _META_WORDS[index]
    return found
