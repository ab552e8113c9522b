"""Numba kernels for the lines of UTF-8 text, with Python's definitions of whitespace and line breaks.

The kernels of the Gopher, C4 and FineWeb filters use them to measure lines and to find repeated ones.
"""

import numpy as np

from tokenmill.base.jit import compiled, compiled_inner, compiled_lean
from tokenmill.data.words.hashes import ONE, Bytes, Hashes, blank_width


@compiled_inner
def blank_at(data: Bytes, place: int, kinds: Bytes) -> int:
    """Return the same as ``blank_width``, but faster, by first checking the table ``kinds`` (BLANKS)."""
    width = kinds[data[place]]
    return width if width <= 1 else blank_width(data, place)


@compiled_lean
def break_width(data: Bytes, place: int) -> int:
    """Return the byte width of the line break (as in ``str.splitlines``) at an offset, or 0."""
    byte = data[place]
    if byte <= 0x1E:
        if byte == 0x0D:
            return 2 if place + 1 < len(data) and data[place + 1] == 0x0A else 1
        return 1 if 0x0A <= byte <= 0x0C or byte >= 0x1C else 0
    if byte == 0xC2:
        return 2 if place + 1 < len(data) and data[place + 1] == 0x85 else 0
    if byte != 0xE2 or place + 2 >= len(data):
        return 0
    return 3 if data[place + 1] == 0x80 and data[place + 2] in (0xA8, 0xA9) else 0


@compiled_lean
def strip_span(data: Bytes, start: int, end: int, kinds: Bytes) -> tuple[int, int]:
    """Return the span [start, end) without the whitespace at its ends."""
    while start < end and blank_at(data, start, kinds) > 0:
        start += blank_at(data, start, kinds)
    while end > start:
        last = end - 1
        while last > start and data[last] & 0xC0 == 0x80:
            last -= 1
        if blank_at(data, last, kinds) == 0:
            break
        end = last
    return start, end


@compiled_lean
def num_characters(data: Bytes, start: int, end: int) -> int:
    """Count the characters in a span of UTF-8 bytes."""
    count = 0
    for pos in range(start, end):
        count += data[np.uint64(pos)] & 0xC0 != 0x80
    return count


@compiled
def new_set(size: int) -> Hashes:
    """Return an empty open-addressing set that can hold ``size`` hashes."""
    slots = 4
    while slots < 2 * size:
        slots *= 2
    return np.zeros(slots, np.uint64)


@compiled_lean
def is_new(key: np.uint64, keys: Hashes) -> bool:
    """Add a hash to an open-addressing set, and return whether it was absent."""
    mask = np.uint64(len(keys) - 1)
    slot = key & mask
    while keys[slot] != key and keys[slot] != 0:
        slot = (slot + ONE) & mask
    was_absent = keys[slot] == 0
    keys[slot] = key
    return bool(was_absent)
