"""Kernels that read tags, attributes and comments from UTF-8 bytes (HTML Standard, 13.2.5).

``scan`` builds its parser from these. A *place* is a byte offset in the page. Names are compared by their
hashes (*keys*). *Groups* are bit flags for the kinds of words in class names and for the effects of
attributes (see ``names``).

A page is followed by ``PADDING``, so that a kernel may read a few bytes ahead without a check. Kernels take
the page's size without the padding, and return offsets up to that size. In hot loops, indices are cast to
unsigned, which spares Numba its test for negative ones.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_inline, compiled_inner, compiled_lean
from tokenmill.data.extraction.fast.names import GROUPS, HASH_MASK, PAGE_TYPES, Names, group_bits, name_key

Data = npt.NDArray[np.uint8]
PADDING = b"\0" * 16
HIDDEN, _LINK = (1 << list(GROUPS).index(name) for name in ("hidden", "link"))
UNSEEN = group_bits("unseen")
"""Flag of an element that a browser surely does not show. ``HIDDEN`` is only a hint of that."""
_PREFORMATTED, _NUMBERED, _FORMULA, _FORMULA_SERVER = map(
    group_bits, ("preformatted", "numbered", "formula", "formula_server")
)
_PAGE_TYPES = group_bits(*PAGE_TYPES)
_BY_TAG_ONLY = sum(1 << list(GROUPS).index(name) for name in ("link", "bold", "italic"))
_OPEN, _CLOSE, _SLASH, _EQUALS, _DASH, _BANG = b"<>/=-!"
_QUOTE, _APOSTROPHE, _COLON, _SPACE = b"\"': "
_MAX_NAME_BYTES = 300
_COUNTED_BYTES = 128
"""Chunk size for counting tags. The count then fits into a byte, which vectorises best."""
_IS_UPPER = np.array([bytes([byte]).isupper() for byte in range(256)], np.uint8)
_IS_LOWER = np.array([bytes([byte]).islower() for byte in range(256)], np.uint8)
_LETTERS = (_IS_UPPER | _IS_LOWER) * (np.arange(256, dtype=np.uint8) & 31)
"""Maps each byte to 1 to 26 for a letter, and else to 0. A lookup avoids mispredicted branches."""


_CLASS, _ID, _ROLE, _ITEMPROP, _STYLE, _HREF, _HIDDEN, _ARIA_HIDDEN = map(
    name_key, b"class id role itemprop style href hidden aria-hidden".split()
)
_NONE, _DISPLAY, _BR, _CODE = map(name_key, b"none display br code".split())
_ITEMTYPE, _ALT, _SRC, _TYPE, _SCRIPT, _VISIBILITY, _WHITE_SPACE, _PRE, _MATH, _APPLICATION = map(
    name_key, b"itemtype alt src type script visibility white-space pre math application".split()
)
_NUMBERING = tuple(map(name_key, b"colspan rowspan start value reversed type".split()))
_OFFSETS = tuple(map(name_key, b"left top text-indent margin-left".split()))
_UNSEEN_CLASSES = tuple(map(name_key, b"hidden hide dnone".split()))
# Classes that show an element only to screen readers.
_SCREEN_READER_CLASSES = tuple(
    map(
        name_key,
        b"sr-only u-sr-only visually-hidden u-visually-hidden visuallyhidden screen-reader-text".split(),
    )
)
_NOT_SR_ONLY = name_key(b"not-sr-only")
_MAX_TYPE_BYTES = 60


@compiled_lean
def is_letter(byte: int) -> bool:
    """Whether a byte is an ASCII letter."""
    return 97 <= (byte | 0x20) <= 122


@compiled_inline
def find_byte(data: Data, place: int, size: int, byte: int) -> int:
    """Return the offset of the next occurrence of a byte from ``place`` on, or ``size`` if none."""
    while place + 32 <= size:
        found = 0
        for offset in range(32):  # without an early exit, this becomes one vector comparison
            found |= data[np.uint64(place + offset)] == byte
        if found:
            break
        place += 32
    while place < size and data[np.uint64(place)] != byte:
        place += 1
    return min(place, size)


@compiled_lean
def count_tags(data: Data) -> int:
    """Return the number of ``<`` in a page."""
    count = 0
    for start in range(0, len(data), _COUNTED_BYTES):
        part = data[start : start + _COUNTED_BYTES]
        found = np.uint8(0)
        for place in range(len(part)):
            found = np.uint8(found + (part[place] == _OPEN))
        count += int(found)
    return count


@compiled_inline
def read_name(data: Data, place: int, size: int) -> tuple[int, int]:
    """Read a tag or attribute name, and return its end and its case-insensitive hash."""
    key = 0
    while place < size:
        byte = data[np.uint64(place)]
        if byte <= _CLOSE and (byte <= _SPACE or byte in (_CLOSE, _SLASH, _EQUALS)):
            break
        key = (key * 131 + (byte | 0x20)) & HASH_MASK
        place += 1
    return place, key


@compiled_inline
def word_groups(data: Data, start: int, end: int, names: Names) -> int:
    """Return a bit for each group of keywords that has a match in the text.

    ``camelCase`` counts as two words. Only the first ``_MAX_NAME_BYTES`` bytes are searched.
    """
    steps = names.steps
    groups = names.groups
    state = steps[0, 0]
    found = 0
    previous_byte = np.uint8(0)
    for place in range(start, min(end, start + _MAX_NAME_BYTES)):
        byte = data[np.uint64(place)]
        if _IS_UPPER[byte] & _IS_LOWER[previous_byte]:
            state = steps[state, 0]
            found |= groups[state]
        state = steps[state, _LETTERS[byte]]
        found |= groups[state]
        previous_byte = byte
    return int(found | groups[steps[state, 0]])


@compiled_inline
def read_attributes(data: Data, place: int, size: int, names: Names) -> tuple[int, int, int]:
    """Read a tag's attributes, and return its end, its group flags and a hash of its class's letters.

    The group flags say which keywords the attributes contain and what the attributes do. For example, the
    group ``link`` marks an ``href``.
    """
    groups = 0
    class_hash = 0
    is_streamed = False
    while place < size:
        byte = data[np.uint64(place)]
        if byte == _CLOSE:
            break
        if byte <= _SPACE or byte in (_SLASH, _EQUALS):
            place += 1
            continue
        place, key = read_name(data, place, size)
        start, end, place = _read_value(data, place, size)
        if key in (_CLASS, _ID, _ROLE, _ITEMPROP):
            found = word_groups(data, start, end, names) & ~_BY_TAG_ONLY
            # The keywords of the group `unseen` count only if they are a whole class for screen readers.
            groups |= (
                found & ~UNSEEN if found & UNSEEN and not _is_for_screen_readers(data, start, end) else found
            )
            class_hash = _class_hash(data, start, end) if key == _CLASS else class_hash
            # React streams parts of a page in hidden elements, which a script then shows
            is_streamed |= key == _ID and data[start] == ord("S") and data[start + 1] == _COLON
        elif key == _HREF:
            groups |= _LINK
        elif key == _ITEMTYPE:
            groups |= word_groups(data, start, end, names) & _PAGE_TYPES
        elif key in _NUMBERING:
            groups |= _NUMBERED
        elif key in (_STYLE, _HIDDEN, _ARIA_HIDDEN):
            groups |= HIDDEN if _hides(data, key, start, end) else 0
            groups |= _display_groups(data, key, start, end)
    # A class such as "hidden" counts only if it stands alone. With other classes it may apply only to phones.
    groups |= UNSEEN if class_hash in _UNSEEN_CLASSES else 0
    return min(place + 1, size), groups & ~(HIDDEN | UNSEEN) if is_streamed else groups, class_hash


@compiled_inner
def _is_for_screen_readers(data: Data, place: int, end: int) -> bool:
    """Return whether a class list shows its element only to screen readers, at every screen width."""
    is_found = False
    while place < end:
        # A prefix, as in `md:sr-only`, limits the class to some screen widths.
        has_no_prefix = data[place - 1] != _COLON
        place, key = _read_css_word(data, place, end)
        if key == _NOT_SR_ONLY:
            return False
        is_found |= has_no_prefix and key in _SCREEN_READER_CLASSES
        place += 1
    return is_found


@compiled_inner
def _display_groups(data: Data, key: int, start: int, end: int) -> int:
    """Return the groups ``unseen`` and ``preformatted`` that a ``hidden`` or ``style`` attribute sets."""
    if key == _HIDDEN:  # hidden="until-found" is revealed by a search in the page, so it counts as visible
        return 0 if end > start and data[start] == ord("u") else UNSEEN
    if key != _STYLE:
        return 0
    groups = 0
    while start < end:
        place, name = _read_css_word(data, start, end)
        place, value = _read_css_word(data, place, end)
        # An offset such as `left: -9999px` moves the element off the screen.
        is_off_screen = name in _OFFSETS and value == _DASH and _has_four_digits(data, place)
        if (
            (name == _DISPLAY and value == _NONE)
            or (name == _VISIBILITY and value == _HIDDEN)
            or is_off_screen
        ):
            groups |= UNSEEN
        if name == _WHITE_SPACE and value == _PRE:
            groups |= _PREFORMATTED
        start = find_byte(data, place, end, ord(";")) + 1
    return groups


@compiled_inner
def _read_css_word(data: Data, place: int, end: int) -> tuple[int, int]:
    """Read a CSS property's name or value, and return its end and its hash."""
    while place < end and (data[place] <= _SPACE or data[place] == _COLON):
        place += 1
    key = 0
    while place < end and (is_letter(data[place]) or data[place] == _DASH):
        key = (key * 131 + (data[place] | 0x20)) & HASH_MASK
        place += 1
    return place, key


@compiled_inner
def _has_four_digits(data: Data, place: int) -> bool:
    count = 0
    for offset in range(4):
        count += ord("0") <= data[place + offset] <= ord("9")
    return count == 4


@compiled_inner
def _find_attribute(data: Data, place: int, end: int, wanted: int) -> tuple[int, int]:
    """Return the start and end of an attribute's value in a tag. They are equal if it is absent."""
    while place < end and data[place] != _CLOSE:
        if data[place] <= _SPACE or data[place] in (_SLASH, _EQUALS):
            place += 1
            continue
        place, key = read_name(data, place, end)
        first, last, place = _read_value(data, place, end)
        if key == wanted:
            return first, last
    return end, end


@compiled_inner
def _media_type(data: Data, place: int, end: int) -> tuple[int, int]:
    """Return the offset of the slash in a tag's ``type`` value, and the hash of the word before it."""
    first, last = _find_attribute(data, place, end, _TYPE)
    return read_name(data, first, last)


@compiled_inner
def may_be_formula(data: Data, key: int, place: int, end: int, groups: int, names: Names) -> bool:
    """Return whether a script or an image may hold TeX. Its attributes are the bytes ``place:end``."""
    if key == _SCRIPT:
        return _media_type(data, place, end)[1] == _MATH
    first, last = _find_attribute(data, place, end, _ALT)
    if first == last:
        return False
    # An image qualifies by its class, by TeX in its `alt`, or by a `src` that names a formula renderer.
    if groups & _FORMULA or data[first] == data[last - 1] == ord("$"):
        return True
    backslash = find_byte(data, first, last, ord("\\"))
    if backslash < last and is_letter(data[backslash + 1]) and find_byte(data, first, last, ord("{")) < last:
        return True
    first, last = _find_attribute(data, place, end, _SRC)
    return word_groups(data, first, min(last, first + _MAX_TYPE_BYTES), names) & _FORMULA_SERVER != 0


@compiled_inner
def declared_types(data: Data, attributes: int, place: int, end: int, names: Names) -> int:
    """Return the bits of the ``PAGE_TYPES`` that a JSON-LD script declares, or 0 for another script.

    The script's attributes start at ``attributes``, and its text is the bytes ``place:end``.
    """
    slash, kind = _media_type(data, attributes, place)
    found = 0
    # For the type `application/ld+json`, search for keywords after each `@type`.
    while kind == _APPLICATION and data[slash + 1] == ord("l") and place < end:
        place = find_byte(data, place + 1, end, ord("@"))
        if data[place + 1] == ord("t"):
            found |= word_groups(data, place, min(place + _MAX_TYPE_BYTES // 2, end), names)
    return found & _PAGE_TYPES


@compiled_inline
def _read_value(data: Data, place: int, size: int) -> tuple[int, int, int]:
    """Return the start and end of an attribute's value, and the offset after it."""
    while place < size and data[np.uint64(place)] <= _SPACE:
        place += 1
    if data[np.uint64(place)] != _EQUALS:
        return place, place, place
    place += 1
    while place < size and data[np.uint64(place)] <= _SPACE:
        place += 1
    if data[np.uint64(place)] in (_QUOTE, _APOSTROPHE):
        end = find_byte(data, place + 1, size, data[np.uint64(place)])
        return place + 1, end, min(end + 1, size)
    end = place
    while end < size and data[end] > _SPACE and data[end] != _CLOSE:
        end += 1
    return place, end, end


@compiled_inline
def _class_hash(data: Data, start: int, end: int) -> int:
    key = 0
    for place in range(start, min(end, start + _MAX_NAME_BYTES)):
        byte = data[np.uint64(place)]
        key = (key * 131 + byte) & HASH_MASK if is_letter(byte) else key
    return key


@compiled_inner
def _hides(data: Data, key: int, start: int, end: int) -> bool:
    """Whether an attribute hides its element."""
    if key != _STYLE:
        return bool(key == _HIDDEN or (key == _ARIA_HIDDEN and data[start] == ord("t")))
    # Search the style for the words "display" and "none" in a row.
    word = 0
    previous_word = 0
    for place in range(start, end):
        if is_letter(data[place]):
            word = (word * 131 + (data[place] | 0x20)) & HASH_MASK
        elif word:
            previous_word = word
            word = 0
        if word == _NONE and previous_word == _DISPLAY:
            return True
    return False


@compiled_inner
def skip_declaration(data: Data, place: int, size: int) -> int:
    """Return the offset after the comment, doctype or processing instruction at ``place``."""
    is_comment = data[place + 1] == _BANG and data[place + 2] == _DASH and data[place + 3] == _DASH
    place = find_byte(data, place, size, _CLOSE)
    # A comment ends only at `-->` or `--!>`.
    while is_comment and place < size:
        last = place - 2 if data[place - 1] == _BANG else place - 1
        if data[last] == _DASH and data[last - 1] == _DASH:
            break
        place = find_byte(data, place + 1, size, _CLOSE)
    return min(place + 1, size)


@compiled_inner
def skip_raw(data: Data, place: int, size: int, key: int) -> int:
    """Return the offset of the end tag of a raw text element such as ``style``, or ``size``.

    ``key`` is the hash of the element's name.
    """
    place = find_byte(data, place, size, _OPEN)
    while place < size:
        if data[place + 1] == _SLASH and read_name(data, place + 2, min(place + 12, size))[1] == key:
            break
        place = find_byte(data, place + 1, size, _OPEN)
    return place


@compiled_inner
def skip_script(data: Data, place: int, size: int) -> int:
    """Return the offset of a script's end tag.

    After ``<!--``, a script may contain the tags of an inner script, which do not end it (13.2.5.27).
    """
    # Each of these is `size` while inside a comment or an inner script, and otherwise 0.
    comment_end = 0
    inner_end = 0
    place = find_byte(data, place, size, _OPEN)
    while place < size:
        following = data[place + 1]
        if following == _BANG and data[place + 2] == data[place + 3] == _DASH and place >= comment_end:
            comment_end = size
        is_end = following == _SLASH
        is_tag = is_end or place < comment_end
        if is_tag and read_name(data, place + 1 + is_end, min(place + 12, size))[1] == _SCRIPT:
            if is_end and place >= inner_end:
                break
            inner_end = 0 if is_end else size
        previous_tag = place
        place = find_byte(data, place + 1, size, _OPEN)
        # A `-->` before the next `<` ends the comment, and any inner script with it.
        for index in range(previous_tag, place if previous_tag < comment_end else 0):
            if data[index] == _CLOSE and data[index - 1] == data[index - 2] == _DASH:
                comment_end = 0
                inner_end = 0
    return place


@compiled_inner
def first_visible(data: Data, place: int, size: int) -> int:
    """Return the first byte of text at or soon after an offset, or 0 if an end tag comes first."""
    end = min(size, place + _MAX_NAME_BYTES)
    while place < end and not (data[place] == _OPEN and data[place + 1] == _SLASH):
        if data[place] > _SPACE and data[place] != _OPEN:
            return int(data[place])
        place = (find_byte(data, place, end, _CLOSE) if data[place] == _OPEN else place) + 1
    return 0


@compiled_inner
def has_letters(data: Data, place: int, size: int) -> bool:
    """Return whether a letter of text follows soon after an offset, before any end tag.

    Letters in tags and character references do not count.
    """
    end = min(size, place + _MAX_NAME_BYTES)
    while place < end and not (data[place] == _OPEN and data[place + 1] == _SLASH):
        if is_letter(data[place]):
            return True
        if data[place] in (_OPEN, ord("&")):
            place = find_byte(data, place, end, _CLOSE if data[place] == _OPEN else ord(";"))
        place += 1
    return False


@compiled_inner
def has_indented_lines(data: Data, place: int, size: int) -> bool:
    """Return whether the ``code`` element whose content starts here has a ``br`` or an indented line."""
    for index in range(place, size):
        byte = data[index]
        following = data[index + 1]
        if byte == ord("\n") and following in (_SPACE, ord("\t")):
            return True
        if byte == _OPEN:
            key = read_name(data, index + 1 + (following == _SLASH), min(index + 8, size))[1]
            if key in (_BR, _CODE):
                return key == _BR
    return False
