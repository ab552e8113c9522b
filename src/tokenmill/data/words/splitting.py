"""The compiled version of spaCy's English rules in ``rules``, for code points below NUM_CODE_POINTS.

``table`` calls ``cut`` and then ``join`` for each new chunk. A chunk is given as an array of code points, and
its words are described by their end offsets. A kernel returns -1 to fall back to the regular expressions,
which happens for IP addresses and for chunks with too many candidates for merging.

A *known form* is a chunk with a fixed split, such as "don't". The *core* of a chunk is what remains after its
prefixes and suffixes are stripped. ``classes`` is the table of each character's flags, from ``characters``.
"""

import numpy as np

from tokenmill.base.jit import compiled_inner, compiled_lean
from tokenmill.data.words.characters import (
    ALPHABETIC,
    ARITHMETIC,
    BEFORE_DOT,
    BETWEEN,
    CURRENCY,
    DIGIT,
    HOST,
    ICON,
    INFIX,
    LETTER,
    LOWER_OR_QUOTE,
    PLAIN,
    PREFIX,
    SUFFIX,
    TOP_LEVEL,
    UNIT_END,
    UPPER,
    UPPER_OR_QUOTE,
    Characters,
    form_slot,
)
from tokenmill.data.words.hashes import Bytes, Hashes, Integer, Ints, find_slot

_DOT = 0x2E
_ELLIPSIS = 0x2026
MAX_FORM_LENGTH = 16
"""Upper bound on the length of a known form, in characters."""
MAX_UNIT_LENGTH = 8
"""Upper bound on the length of a unit of measure, in characters."""


@compiled_inner
def _find_form(codes: Ints, start: int, end: int, keys: Hashes, prefilter: Bytes) -> Integer:
    """Return the slot of the text [start, end) among the known forms, or -1 if it is not one."""
    length = end - start
    if length > MAX_FORM_LENGTH or not prefilter[form_slot(codes[start], codes[end - 1], length)]:
        return -1
    return find_slot(codes, start, end, keys)


@compiled_lean
def cut(codes: Ints, size: int, facts: Characters, ends: Ints, suffixes: Ints) -> int:
    """Split a chunk into words, and write their end offsets to ``ends``.

    The chunk is ``codes[:size]``. ``facts`` holds the lookup tables, and ``suffixes`` is a work buffer.
    Returns the number of words, or -1 to fall back to the regular expressions.
    """
    classes = facts.classes
    form_hashes = facts.exceptions
    prefilter = facts.ends_of_forms
    if _is_plain(codes, size, classes) and _find_form(codes, 0, size, form_hashes, prefilter) < 0:
        ends[0] = size
        return 1
    # Strip prefixes and suffixes until the core [start, end) is a known form or has none left.
    start = 0
    end = size
    count = 0
    num_suffixes = 0
    while start < end and _find_form(codes, start, end, form_hashes, prefilter) < 0:
        prefix_length = _prefix(codes, start, end, classes)
        if (
            prefix_length
            and start + prefix_length < end
            and _find_form(codes, start + prefix_length, end, form_hashes, prefilter) >= 0
        ):
            start += prefix_length
            ends[count] = start
            count += 1
            break
        suffix_length = _suffix(codes, start + prefix_length, end, classes, facts.units)
        if not prefix_length and not suffix_length:
            break
        if (
            suffix_length
            and start < end - suffix_length
            and _find_form(codes, start, end - suffix_length, form_hashes, prefilter) >= 0
        ):
            prefix_length = 0
        if prefix_length:
            ends[count] = start + prefix_length
            count += 1
        if suffix_length:
            suffixes[num_suffixes] = end
            num_suffixes += 1
        start += prefix_length
        end -= suffix_length
    # Split the core, and then append the suffixes, which were found from right to left.
    if start < end:
        slot = _find_form(codes, start, end, form_hashes, prefilter)
        if slot >= 0:
            count = _append_ends(facts.exception_ends[slot], start, ends, count)
        else:
            count = _cut_core(codes, start, end, classes, ends, count)
    for index in range(num_suffixes - 1 if count >= 0 else -1, -1, -1):  # none if falling back
        ends[count] = suffixes[index]
        count += 1
    return count


@compiled_inner
def _append_ends(known: Ints, start: int, ends: Ints, count: int) -> int:
    """Append the end offsets of a known form's words to ``ends``, and return the new count."""
    for end in known:
        if end == 0:
            break
        ends[count] = start + end
        count += 1
    return count


@compiled_inner
def _is_plain(codes: Ints, size: int, classes: Ints) -> bool:
    """Return whether a chunk has only letters that no rule splits off."""
    for pos in range(size):  # noqa: SIM110 - not supported by Numba
        if classes[codes[pos]] & PLAIN != LETTER:
            return False
    return True


@compiled_lean
def _prefix(codes: Ints, start: int, end: int, classes: Ints) -> int:
    """Return the length of the prefix at the start of [start, end), or 0 if there is none."""
    code = codes[start]
    if classes[code] & PREFIX:
        return 1
    if code == _DOT:
        pos = start
        while pos < end and codes[pos] == _DOT:
            pos += 1
        return pos - start if pos - start > 1 else 0
    if code == 0x2B:  # a plus sign, unless it belongs to a number
        return 0 if start + 1 < end and classes[codes[start + 1]] & DIGIT else 1
    return _dollar(codes, start, end)


@compiled_inner
def _dollar(codes: Ints, start: int, end: int) -> int:
    """Return the length of the "US$", "C$" or "A$" at ``start``, or 0 if there is none."""
    if start + 1 < end and codes[start] in (0x41, 0x43) and codes[start + 1] == 0x24:
        return 2
    if start + 2 < end and codes[start] == 0x55 and codes[start + 1] == 0x53 and codes[start + 2] == 0x24:
        return 3
    return 0


@compiled_lean
def _suffix(codes: Ints, start: int, end: int, classes: Ints, units: Hashes) -> int:
    """Return the length of the longest suffix at the end of [start, end), or 0 if there is none."""
    if start >= end:
        return 0
    code = codes[end - 1]
    before = classes[codes[end - 2]] if end - 2 >= start else np.int32(0)
    if code == _DOT:
        return _dots(codes, start, end, classes)
    length = 1 if classes[code] & SUFFIX else 0
    # A plus sign or a currency sign after a digit.
    if before & DIGIT and (code == 0x2B or classes[code] & CURRENCY):
        length = 1
    if end - 2 >= start:
        if code == _ELLIPSIS and codes[end - 2] == _ELLIPSIS:
            length = 2
        if code in (0x73, 0x53) and codes[end - 2] in (0x27, 0x2019):  # the possessive 's
            length = 2
    # "US$", "C$" or "A$" after a digit.
    for size in (2, 3):
        if (
            code == 0x24
            and end - size - 1 >= start
            and classes[codes[end - size - 1]] & DIGIT
            and _dollar(codes, end - size, end) == size
        ):
            length = size
    # A unit of measure after a digit, the longest first.
    if classes[code] & UNIT_END:
        for size in range(MAX_UNIT_LENGTH, length, -1):
            pos = end - size - 1
            if pos >= start and classes[codes[pos]] & DIGIT and find_slot(codes, end - size, end, units) >= 0:
                return size
    return length


@compiled_inner
def _dots(codes: Ints, start: int, end: int, classes: Ints) -> int:
    """Return the length of the suffix of a text that ends in a dot, or 0 if the dot is not split off."""
    pos = end
    while pos > start and codes[pos - 1] == _DOT:
        pos -= 1
    if end - pos > 1:
        return end - pos
    if end - 2 < start:
        return 0
    before = classes[codes[end - 2]]
    if before & BEFORE_DOT:
        return 1
    if end - 3 < start:
        return 0
    # The dot is also split off after °F, °C or °K, and after two capitals.
    is_temperature = codes[end - 3] == 0xB0 and codes[end - 2] in (0x46, 0x66, 0x43, 0x63, 0x4B, 0x6B)
    return 1 if is_temperature or (before & classes[codes[end - 3]] & UPPER) else 0


@compiled_inner
def _cut_core(codes: Ints, start: int, end: int, classes: Ints, ends: Ints, count: int) -> int:
    """Split a chunk's core at its infixes, and return the new count of ``ends``, or -1 to fall back."""
    is_url = _is_url(codes, start, end, classes)
    if is_url < 0:
        return -1
    word_start = start
    pos = start
    while pos < end and not is_url:
        length = 0
        if classes[codes[pos]] & INFIX:
            length = _infix(codes, pos, start, end, classes)
        if length and pos > start:
            if word_start < pos:
                ends[count] = pos
                count += 1
            ends[count] = word_start = pos + length
            count += 1
        pos += max(length, 1)
    if word_start < end:
        ends[count] = end
        count += 1
    return count


@compiled_lean
def _infix(codes: Ints, pos: int, start: int, end: int, classes: Ints) -> int:
    """Return the length of the infix at ``pos`` in the core [start, end), or 0 if there is none."""
    code = codes[pos]
    flags = classes[code]
    before = classes[codes[pos - 1]] if pos > start else np.int32(0)
    after = classes[codes[pos + 1]] if pos + 1 < end else np.int32(0)
    if code == _DOT:
        dots_end = pos + 1
        while dots_end < end and codes[dots_end] == _DOT:
            dots_end += 1
        single_dot_length = 1 if before & LOWER_OR_QUOTE and after & UPPER_OR_QUOTE else 0
        return dots_end - pos if dots_end - pos > 1 else single_dot_length
    is_before_minus = pos + 1 < end and codes[pos + 1] == 0x2D
    if flags & ICON or (flags & ARITHMETIC and before & DIGIT and (after & DIGIT or is_before_minus)):
        return 1
    if code == 0x2C:  # a comma
        return 1 if before & after & LETTER else 0
    if not before & (LETTER | DIGIT):
        return 0
    if code in (0x2D, 0x2014):  # a hyphen or an em dash
        return _dashes(codes, pos, end, classes)
    return 1 if after & LETTER and flags & BETWEEN else 0


@compiled_inner
def _dashes(codes: Ints, pos: int, end: int, classes: Ints) -> int:
    """Return the length of a run of up to three hyphens or two em dashes before a letter, or 0."""
    code = codes[pos]
    for size in range(1, 4 if code == 0x2D else 3):
        if pos + size < end and classes[codes[pos + size]] & LETTER:
            return size
        if pos + size >= end or codes[pos + size] != code:
            return 0
    return 0


@compiled_inner
def _is_url(codes: Ints, start: int, end: int, classes: Ints) -> int:
    """Return 1 if the core [start, end) is a URL, e-mail address or host name, else 0.

    Returns -1 to fall back to the regular expressions.
    """
    dot = at = start
    while dot < end and codes[dot] != _DOT:
        dot += 1
    if dot == end:
        return 0
    is_url = _host(codes, start, end, classes)
    # The host may also follow "scheme://", or an "@".
    while at < end and (_is_scheme_character(codes[at], classes)):
        at += 1
    if (
        at - start > 1
        and at + 3 < end
        and codes[at] == 0x3A
        and codes[at + 1] == 0x2F
        and codes[at + 2] == 0x2F
    ):
        is_url |= _host(codes, at + 3, end, classes)
    for pos in range(start + 1, end - 1):
        if codes[pos] == 0x40:
            is_url |= _host(codes, pos + 1, end, classes)
    return is_url


@compiled_inner
def _is_scheme_character(code: int, classes: Ints) -> int:
    """Return whether a character is allowed in a URL scheme."""
    return classes[code] & (ALPHABETIC | DIGIT) or code in (0x5F, 0x2B, 0x2D, 0x2E)


@compiled_inner
def _host(codes: Ints, start: int, end: int, classes: Ints) -> int:
    """Return 1 if [start, end) is a host with an optional port and path, -1 for an IP address, else 0."""
    num_labels = 0
    label_start = start  # a label is a part of the host between dots
    is_lower_case = True
    has_only_digits = True
    for pos in range(start, end + 1):
        code = codes[pos] if pos < end else 0
        if classes[code] & HOST and code != _DOT:
            is_lower_case &= classes[code] & TOP_LEVEL != 0
            has_only_digits &= classes[code] & DIGIT != 0
            continue
        size = pos - label_start
        if code != _DOT:  # the host ends here
            if num_labels == 3 and has_only_digits and size:
                return -1
            has_top_level = num_labels > 0 and is_lower_case and 2 <= size <= 63
            return 1 if has_top_level and _port_and_path(codes, pos, end, classes) else 0
        # A dot ends a label, which must not begin or end with "_" or "-".
        has_valid_edges = (
            size > 0 and codes[label_start] not in (0x5F, 0x2D) and codes[pos - 1] not in (0x5F, 0x2D)
        )
        if not has_valid_edges or size > 64:
            return 0
        num_labels += 1
        label_start = pos + 1
        is_lower_case = True
    return 0


@compiled_inner
def _port_and_path(codes: Ints, start: int, end: int, classes: Ints) -> bool:
    """Return whether [start, end) is an optional port, followed by nothing or by "/", "?" or "#"."""
    pos = start
    if pos < end and codes[pos] == 0x3A:
        pos += 1
        while pos < end and classes[codes[pos]] & DIGIT:
            pos += 1
        if not 2 <= pos - start - 1 <= 5:
            return False
    return pos == end or codes[pos] in (0x2F, 0x3F, 0x23)


@compiled_lean
def join(codes: Ints, ends: Ints, num_words: int, facts: Characters, scratch: Ints) -> int:
    """Merge adjacent words that make up a known form, and return the new word count, or -1 to fall back.

    ``ends`` is updated in place. ``scratch`` has shape [3, words].
    """
    count = _joining_spans(codes, ends, num_words, facts, scratch[0])
    if count <= 0:
        return num_words if count == 0 else -1
    # Choose the runs to merge. ``chosen[first]`` is the end of a chosen run that starts at the word
    # ``first``.
    spans = scratch[0]
    taken = scratch[1]
    chosen = scratch[2]
    taken[:num_words] = 0
    chosen[:num_words] = 0
    for step in range(num_words - 1):  # longest first, then leftmost
        for index in range(0, count, 2):
            first = spans[index]
            last = spans[index + 1]
            if last - first != num_words - step:
                continue
            if not taken[first] and not taken[last - 1]:
                chosen[first] = last
            taken[first:last] = 1
    # Write the new end offsets, with the fixed split of its form for each chosen run.
    word = count = start = 0
    merged = scratch[0]
    while word < num_words:
        last = max(chosen[word], word + 1)
        if chosen[word]:
            slot = find_slot(codes, start, ends[last - 1], facts.exceptions)
            count = _append_ends(facts.exception_ends[slot], start, merged, count)
        else:
            merged[count] = ends[word]
            count += 1
        start = ends[last - 1]
        word = last
    for index in range(count):
        ends[index] = merged[index]
    return count


@compiled_inner
def _joining_spans(codes: Ints, ends: Ints, num_words: int, tables: Characters, spans: Ints) -> int:
    """Write the word range [first, last) of each run of words that can be merged to ``spans``.

    Returns the number of values written, or -1 if ``spans`` is too small.
    """
    prefilter = tables.ends_of_forms
    joined = tables.joined
    count = 0
    for first in range(num_words - 1):
        start = ends[first - 1] if first else 0
        for last in range(first + 1, num_words):
            if ends[last] - start > MAX_FORM_LENGTH:
                break
            slot = _find_form(codes, start, ends[last], joined, prefilter)
            if slot < 0 or not _same_ends(tables.joined_ends[slot], ends, first, last, start):
                continue
            if count + 2 > len(spans):
                return -1
            spans[count] = first
            spans[count + 1] = last + 1
            count += 2
    return count


@compiled_inner
def _same_ends(known: Ints, ends: Ints, first: int, last: int, start: int) -> bool:
    """Return whether the words ``first`` to ``last`` have the same boundaries as a known form's words."""
    if last + 1 - first >= len(known) or known[last + 1 - first] != 0:
        return False
    for index in range(first, last + 1):  # noqa: SIM110 - not supported by Numba
        if ends[index] - start != known[index - first]:
            return False
    return True
