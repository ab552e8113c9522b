"""The arrays that ``scan`` fills while it parses a page, and the kernels that add text to them.

A page becomes an array of elements, an array of blocks, and one buffer with the text of all blocks. The
parser's state is an array too, so that the Numba kernels can update it in place.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_inline, compiled_inner
from tokenmill.data.extraction.fast.markup import Data, count_tags
from tokenmill.data.extraction.fast.names import group_bits

Records = npt.NDArray[np.void]
ELEMENT_TYPE = np.dtype(
    [
        ("key", np.int64),  # hash of the tag's name
        ("groups", np.int64),  # bits of GROUPS
        ("inherited", np.int64),  # the groups of the element and of all its ancestors
        ("path", np.int64),  # hash of its ancestors' tags and classes, and its own tag
        ("style", np.int64),  # like path, but including its own class
        ("tag", np.int32),
        ("kind", np.int32),
        ("parent", np.int32),
        ("depth", np.int32),
        ("holder", np.int32),  # the nearest block-level element, maybe itself
        ("column", np.int32),  # a cell's column; for a row, its number of cells so far
        ("cell", np.int32),  # the nearest table cell, maybe itself; or 0
        ("item", np.int32),  # the nearest li, maybe itself; or 0
        ("source", np.int32),  # the offset of its attributes in the page
        ("source_end", np.int32),
        ("num_unseen", np.int32),  # number of hidden elements among itself and its ancestors
        ("mark", np.int32),  # the byte that it has put before its text; see ``inline``
    ]
)
BLOCK_TYPE = np.dtype(
    [
        ("start", np.int32),  # offset in the text buffer
        ("end", np.int32),
        ("element", np.int32),  # the innermost element that holds the whole block
        ("holder", np.int32),
        ("link_bytes", np.int32),
        ("num_links", np.int32),
        ("num_tags", np.int32),  # tags since the previous block
        ("num_images", np.int32),
        ("num_breaks", np.int32),
        ("is_code", np.int32),
        ("indent", np.int32),  # indentation made of no-break spaces
    ]
)
TOP, NUM_ELEMENTS, NUM_BLOCKS, TEXT_BYTES, SKIPPED, PRE, TITLE_START, TITLE_END, FORMULA = range(9)
"""Indices into ``PageTree.state``.

TOP is the innermost open element. SKIPPED and PRE are the outermost open element of that kind, or 0. FORMULA
is the offset of the last ``math`` element in the text.
"""
TYPES, NUM_FORMULAS, HAS_TEX_SCRIPTS, _HAS_UNSEEN, _NUM_FIELDS = range(9, 14)
"""More indices: the bits of ``PAGE_TYPES``, the used rows of ``formulas``."""
_LINK = group_bits("link")
_SPACE, _NEWLINE, _RETURN, _TAB = b" \n\r\t"
_MAY_BEGIN_BLANK = np.array([byte in b"\xc2\xe3&" for byte in range(256)])
_IS_ORDINARY = (np.arange(256) > _SPACE) & ~_MAY_BEGIN_BLANK


class PageTree(NamedTuple):
    """A page while it is scanned."""

    elements: Records
    blocks: Records
    text: Data
    num_unseen: Data
    """For each byte of the text, the ``num_unseen`` of the element that it came from."""
    formulas: npt.NDArray[np.int32]
    """Start and end of each tag that may begin a formula."""
    state: npt.NDArray[np.int64]


def new_tree(data: Data) -> PageTree:
    """Return an empty tree that is large enough for a page.

    The text buffer is as large as the page, since no tag writes more text than it has bytes.
    """
    capacity = count_tags(data) + 2
    state = np.zeros(_NUM_FIELDS, np.int64)
    return PageTree(
        elements=np.zeros(capacity, ELEMENT_TYPE),
        blocks=np.zeros(capacity, BLOCK_TYPE),
        text=np.empty_like(data),
        num_unseen=np.empty_like(data),
        formulas=np.empty((capacity, 2), np.int32),
        state=state,
    )


@compiled_inner
def add_byte(byte: int, tree: PageTree) -> None:
    """Append a byte that is not in the page's own text, such as a mark or a line break."""
    state = tree.state
    if not state[SKIPPED]:
        tree.text[state[TEXT_BYTES]] = byte
        _take_bytes(state[TEXT_BYTES] + 1, tree)


@compiled_inline
def _take_bytes(end: int, tree: PageTree) -> None:
    """Extend the text to the offset ``end``, attributing the new bytes to the open element."""
    state = tree.state
    num_unseen = tree.elements[state[TOP]]["num_unseen"]
    tree.num_unseen[state[TEXT_BYTES] : end] = num_unseen
    state[_HAS_UNSEEN] |= num_unseen
    state[TEXT_BYTES] = end


@compiled_inner
def _drop_unseen(tree: PageTree) -> None:
    """Remove the hidden parts of the current block.

    A block that is hidden as a whole stays, for ``choice`` to judge.
    """
    state = tree.state
    text = tree.text
    block = tree.blocks[state[NUM_BLOCKS]]
    block_num_unseen = tree.elements[block["element"]]["num_unseen"]
    write_offset = block["start"]
    for place in range(block["start"], state[TEXT_BYTES]):
        is_second_space = text[place] == _SPACE and (
            write_offset == block["start"] or text[write_offset - 1] == _SPACE
        )
        if tree.num_unseen[place] <= block_num_unseen and (block["is_code"] or not is_second_space):
            text[write_offset] = text[place]
            write_offset += 1
    state[TEXT_BYTES] = write_offset
    state[_HAS_UNSEEN] = 0


@compiled_inline
def break_line(tree: PageTree, is_forced: bool) -> None:
    """End the current block, or only the current line inside code."""
    state = tree.state
    if state[SKIPPED]:
        return
    if not state[PRE]:
        end_block(tree)
        return
    end = state[TEXT_BYTES]
    if end > tree.blocks[state[NUM_BLOCKS]]["start"] and (is_forced or tree.text[end - 1] != _NEWLINE):
        add_byte(_NEWLINE, tree)


@compiled_inner
def end_block(tree: PageTree) -> None:
    """Finish the current block, if it has any text."""
    state = tree.state
    if state[_HAS_UNSEEN]:
        _drop_unseen(tree)
    block = tree.blocks[state[NUM_BLOCKS]]
    end = state[TEXT_BYTES]
    if not block["end"]:  # the block has only marks, and no text
        end = block["start"]
    while end > block["start"] and tree.text[end - 1] in (_SPACE, _NEWLINE, _TAB):
        end -= 1
    state[TEXT_BYTES] = end
    state[FORMULA] = -1
    if end > block["start"]:
        block["end"] = end
        block["link_bytes"] = min(block["link_bytes"], end - block["start"])
        state[NUM_BLOCKS] += 1
        tree.blocks[state[NUM_BLOCKS]]["start"] = end
    else:
        block["end"] = 0
        block["indent"] = 0
        block["link_bytes"] = 0


@compiled_inline
def _blank_bytes(data: Data, place: int) -> int:
    """Return the length in bytes of the white space character at an offset, or 0 if there is none.

    No-break spaces, also as character references, and ideographic spaces count as white space.
    """
    byte = data[place]
    second = data[place + 1]
    if byte <= _SPACE:
        return 1
    if byte == 0xC2:
        return 2 if second == 0xA0 else 0
    if byte == 0xE3:
        return 3 if second == 0x80 and data[place + 2] == 0x80 else 0
    if byte != ord("&") or data[place + 5] != ord(";"):
        return 0
    word = second << 24 | data[place + 2] << 16 | data[place + 3] << 8 | data[place + 4]
    return 6 if word in (0x6E627370, 0x23313630, 0x23786130, 0x23784130) else 0  # nbsp #160 #xa0 #xA0


@compiled_inline
def add_text(data: Data, place: int, end: int, tree: PageTree) -> None:
    """Append a run of the page's text to the current block, collapsing white space outside code."""
    state = tree.state
    text = tree.text
    elements = tree.elements
    if state[SKIPPED]:
        return
    block = tree.blocks[state[NUM_BLOCKS]]
    is_code = state[PRE] > 0
    run_start = state[TEXT_BYTES]
    size = run_start
    block_start = block["start"]
    has_text = False
    if not is_code and (text[size - 1] == _SPACE if size > block_start else not block["indent"]):
        while place < end and data[np.uint64(place)] <= _SPACE:  # most runs only indent the source
            place += 1
    is_after_word = False
    while place < end:
        byte = data[np.uint64(place)]
        # Copy a space after an ordinary byte on this fast path too. A separate branch for it would be
        # mispredicted at every word.
        is_plain = _IS_ORDINARY[byte] | (is_after_word & (byte == _SPACE))
        is_after_word = _IS_ORDINARY[byte]
        if is_plain:
            text[np.uint64(size)] = byte
            size += 1
            place += 1
            has_text = True
            continue
        # The slow path: white space, or a byte that may begin it. `width` is 0 if it is not white space.
        width = _blank_bytes(data, place) if _MAY_BEGIN_BLANK[byte] else int(byte <= _SPACE)
        place += max(width, 1)
        has_text |= not width
        if not width or (is_code and byte in (_NEWLINE, _TAB)):
            text[np.uint64(size)] = byte
            size += 1
        # Other white space becomes a space. Code drops only CR. Prose drops leading and repeated spaces.
        elif byte != _RETURN if is_code else size > block_start and text[size - 1] != _SPACE:
            text[size] = _SPACE
            size += 1
        elif size == block_start and (width > 1 or block["indent"]):
            # Count the indentation of a line that starts with a no-break or ideographic space.
            block["indent"] += 1
    if size > run_start:
        _take_bytes(size, tree)
    if not has_text:
        return
    top = state[TOP]
    block["link_bytes"] += size - run_start if elements[top]["inherited"] & _LINK else 0
    if block["end"] == 0:  # this is the block's first text
        block["end"] = size
        block["element"] = top
        block["holder"] = elements[top]["holder"]
        block["is_code"] = is_code
    # Find the innermost element that holds both the earlier text and this run.
    while top > block["element"]:
        top = elements[top]["parent"]
    block["element"] = top
