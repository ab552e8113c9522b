"""Numba kernels that pick texts, list items and the longest blocks from a scanned page.

``block_text``, ``lists`` and the filter ``page_language`` call one kernel each. A kernel replaces dozens of
numpy or ``str`` calls on small values, whose overhead is larger than their work. The caller allocates the
output arrays.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_inline, compiled_lean
from tokenmill.data.extraction.fast.inline import CODE_MARK
from tokenmill.data.extraction.fast.markup import Data
from tokenmill.data.extraction.fast.names import tag_number
from tokenmill.data.extraction.fast.page_tree import Records

_Indices = npt.NDArray[np.intp]
HARD = 1
"""The byte that ``copy_texts`` writes in place of a text that it leaves to Python."""
_SPACE, _NEWLINE, _TAB, _TICK, _AMPERSAND = b" \n\t`&"
# Bytes that can be copied without a check. The excluded bytes above 0x7F are the first UTF-8 bytes of the
# characters that ``_is_blank_or_invisible`` looks for.
_IS_ORDINARY = np.array([byte > _SPACE and byte not in b"&`\x7f\xc2\xe1\xe2\xe3\xef" for byte in range(256)])
# The names of common character references, each packed into an integer, and the characters that they mean.
_REFERENCE_NAMES = np.array([int.from_bytes(name) for name in b"lt gt amp quot #39 #34 #039 #x27".split()])
_REFERENCE_BYTES = np.frombuffer(b"<>&\"'\"''", np.uint8)
_OL, _UL = map(tag_number, ("ol", "ul"))
_MAX_WRAPPERS = 2
"""Maximum number of elements between a list item and its text.

A list with more only lays out posts or cards.
"""


@compiled_lean
def copy_texts(text: Data, blocks: Records, indices: _Indices, output: Data) -> int:
    """Write the final texts of the given blocks to ``output``, and return the bytes written.

    Each text ends with a zero byte. A block that needs more than simple cleaning gets the byte ``HARD``
    instead of its text. The blocks must be distinct, and ``output`` must have room for the page's text plus
    one byte per block.
    """
    size = 0
    for index in indices:
        if not 0 <= index < len(blocks):
            raise IndexError("the block index is out of range")
        block = blocks[index]
        start = int(block["start"])
        end = int(block["end"])
        if size + end - start >= len(output):
            raise IndexError("the output buffer is full; a block was probably requested twice")
        text_end = _copy_text(text[start:end], block["is_code"] != 0, output, size)
        if text_end < 0:
            output[size] = HARD
            text_end = size + 1
        output[text_end] = 0
        size = text_end + 1
    return size


@compiled_inline
def _copy_text(text: Data, is_code: bool, output: Data, first: int) -> int:
    """Copy one block's text to ``output`` at the offset ``first``, and return the end offset.

    Plain inline code gets backticks, and common character references are resolved. Returns -1 if the text
    needs any other treatment.
    """
    place, size = 0, first
    num_marks = num_ticks = 0
    while place < len(text):
        byte = int(text[np.uint64(place)])
        width = 1
        if _IS_ORDINARY[np.uint64(byte)]:
            pass
        elif byte == _SPACE or (is_code and byte == _TAB):
            # A leading or repeated space outside code needs collapsing.
            if not is_code and (size == first or output[size - 1] == _SPACE):
                return -1
        elif is_code and byte == _NEWLINE:
            # In code, drop the spaces at the end of a line, and blank lines at the start.
            size = _trim(output, first, size, False)
            if size == first:
                place += 1
                continue
        elif byte == _AMPERSAND:
            byte, width = _read_reference(text, place)
        # Opening and closing marks alternate. The closing mark is the byte after CODE_MARK.
        elif byte == CODE_MARK + num_marks % 2 and not is_code and _is_plain_mark(text, place):
            byte = _TICK
            num_marks += 1
        elif byte == _TICK:
            num_ticks += 1
        elif byte < 0x80 or _is_blank_or_invisible(text, place):
            return -1
        if not width:
            return -1
        output[np.uint64(size)] = byte
        place += width
        size += 1
    # An unclosed code mark, or inline code in a text with backticks of its own, is left to Python.
    return -1 if num_marks % 2 or (num_marks and num_ticks) else _trim(output, first, size, True)


@compiled_inline
def _trim(output: Data, first: int, end: int, with_lines: bool) -> int:
    """Return ``end`` moved back over spaces and tabs, and over newlines too if ``with_lines``."""
    while end > first and (output[end - 1] in (_SPACE, _TAB) or (with_lines and output[end - 1] == _NEWLINE)):
        end -= 1
    return end


@compiled_inline
def _is_plain_mark(text: Data, place: int) -> bool:
    """Return whether the inline-code mark at ``place`` can simply become a backtick.

    The mark must have text on its inner side. A closing mark must not be directly followed by an opening
    mark.
    """
    following = text[place + 1] if place + 1 < len(text) else 0
    if text[place] == CODE_MARK:
        return bool(following > _SPACE)
    return bool(text[place - 1] > _SPACE and following != CODE_MARK)


@compiled_inline
def _read_reference(text: Data, start: int) -> tuple[int, int]:
    """Return the byte that a common character reference means, and the length of the reference.

    Returns (0, 0) for a reference that is not in ``_REFERENCE_NAMES``.
    """
    name, place = 0, start + 1
    while place < min(start + 6, len(text)) and text[place] != ord(";"):
        name = name << 8 | text[place]
        place += 1
    if place < len(text) and text[place] == ord(";"):
        for index in range(len(_REFERENCE_NAMES)):
            if _REFERENCE_NAMES[index] == name:
                return int(_REFERENCE_BYTES[index]), place + 1 - start
    return 0, 0


@compiled_inline
def _is_blank_or_invisible(text: Data, place: int) -> bool:
    """Return whether the 2- or 3-byte UTF-8 character at ``place`` is white space or invisible."""
    if text[place] == 0xC2:
        return text[place + 1] in (0x85, 0xA0, 0xAD)
    code = (text[place] & 0xF) << 12 | (text[place + 1] & 0x3F) << 6 | text[place + 2] & 0x3F
    return 0x2000 <= code <= 0x200B or code in (0x1680, 0x2028, 0x2029, 0x202F, 0x205F, 0x3000, 0xFEFF)


@compiled_lean
def find_items(elements: Records, blocks: Records, indices: _Indices, rows: _Indices) -> int:
    """Write a row for each given block that begins a list item, and return the number of rows.

    A row has five columns: the block, its ``li`` element, the list element, the item or list in which that
    list is nested, and whether the list is ordered.
    """
    count = 0
    for index in indices:
        holder = elements[blocks[index]["holder"]]
        item = holder["item"]
        if item <= 0 or holder["depth"] - elements[item]["depth"] > _MAX_WRAPPERS:
            continue
        if index and blocks[index - 1]["holder"] >= item:  # the previous block has already begun this item
            continue
        item_list = elements[elements[item]["parent"]]
        # HTML editors often put a nested list next to its parent item, instead of inside that item.
        is_directly_in_list = elements[item_list["parent"]]["tag"] in (_OL, _UL)
        rows[count, 0] = index
        rows[count, 1] = item
        rows[count, 2] = elements[item]["parent"]
        rows[count, 3] = item_list["parent"] if is_directly_in_list else item_list["item"]
        rows[count, 4] = item_list["tag"] == _OL
        count += 1
    return count


@compiled_lean
def find_longest(blocks: Records, min_bytes: int, longest: _Indices, sizes: _Indices) -> int:
    """Find the blocks with the most bytes outside links and code, and return how many were found.

    Their indices go to ``longest`` and their sizes to ``sizes``, longest first. Blocks with fewer than
    ``min_bytes`` such bytes are ignored.
    """
    count = 0
    for index in range(len(blocks)):
        block = blocks[index]
        size = 0 if block["is_code"] else block["end"] - block["start"] - block["link_bytes"]
        if size < min_bytes or (count == len(longest) and size <= sizes[count - 1]):
            continue
        # Insertion sort. Once the arrays are full, the shortest block drops out.
        count = min(count + 1, len(longest))
        place = count - 1
        while place and sizes[place - 1] < size:
            longest[place], sizes[place] = longest[place - 1], sizes[place - 1]
            place -= 1
        longest[place], sizes[place] = index, size
    return count
