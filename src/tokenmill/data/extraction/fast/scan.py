"""A single-pass HTML parser in Numba that finds the elements and the text blocks of a page.

A *block* is a run of text between block-level tags. ``scan`` is the first step of the extractor ``fast``, and
the later steps work on its result. Implied and stray end tags are handled as in browsers (HTML Standard,
13.2.6.4.7), but nothing is moved, so the text keeps the order of the source. Time and memory are linear in
the size of the page.

Each element has these numbers, which ``names`` and ``page_tree`` define:

    key      a hash of the tag's name
    tag      the number of a known tag, or 0
    kind     bits for how the tag is parsed: block-level, void, raw text, table cell, ...
    groups   bits for what the attributes suggest: link, line number, hidden, ...
"""

from typing import NamedTuple

import numpy as np

from tokenmill.base.jit import compiled_inline, compiled_inner, compiled_lean
from tokenmill.data.extraction.fast import names as kinds
from tokenmill.data.extraction.fast.formulas import write_formulas
from tokenmill.data.extraction.fast.inline import CODE_MARK, FOOTNOTE_MARK, SUBSCRIPT_MARK, SUPERSCRIPT_MARK
from tokenmill.data.extraction.fast.markup import (
    PADDING,
    UNSEEN,
    Data,
    declared_types,
    find_byte,
    first_visible,
    has_indented_lines,
    has_letters,
    is_letter,
    may_be_formula,
    read_attributes,
    read_name,
    skip_declaration,
    skip_raw,
    skip_script,
    word_groups,
)
from tokenmill.data.extraction.fast.names import (
    GROUPS,
    HASH_MASK,
    NUM_TAG_SLOTS,
    PAGE_TYPES,
    Names,
    group_bits,
    name_key,
    names,
    tag_number,
)
from tokenmill.data.extraction.fast.page_tree import (
    FORMULA,
    HAS_TEX_SCRIPTS,
    NUM_BLOCKS,
    NUM_ELEMENTS,
    NUM_FORMULAS,
    PRE,
    SKIPPED,
    TEXT_BYTES,
    TITLE_END,
    TITLE_START,
    TOP,
    TYPES,
    PageTree,
    Records,
    add_byte,
    add_text,
    break_line,
    end_block,
    new_tree,
)

MAX_DEPTH = 256
"""Maximum nesting of elements. Deeper elements become siblings, as in browsers."""
_P, _A, _LI, _TR, _TABLE, _PRE_TAG, _BR = map(tag_number, ["p", "a", "li", "tr", "table", "pre", "br"])
_IMG, _TITLE, _UL, _OL, _DL, _SVG = map(tag_number, ["img", "title", "ul", "ol", "dl", "svg"])
_CODE, _MATH, _ANNOTATION = map(tag_number, ["code", "math", "annotation"])
_LINK, _LINE_NUMBER, _CODE_LINE, _DRAWN_FORMULA = (
    1 << list(GROUPS).index(name) for name in ("link", "line_number", "code_line", "drawn_formula")
)
_SCRIPT, _NOSCRIPT, _META = map(tag_number, ["script", "noscript", "meta"])
_SUP_KEY, _SUB_KEY = map(name_key, [b"sup", b"sub"])
_MATH_KEYS = tuple(map(name_key, [b"math", b"m:math", b"mml:math"]))
_PAGE_TYPES = group_bits(*PAGE_TYPES)
_IN_LISTING = group_bits("code", "listing")
_LINE, _PREFORMATTED, _DRAWN_BY_MATHJAX = map(group_bits, ("line", "preformatted", "drawn_by_mathjax"))
# Elements with these groups or tags need ``_set_mode`` or ``_set_marks``.
_MODE_GROUPS = _DRAWN_FORMULA | _LINE_NUMBER | _CODE_LINE
_MODE_TAGS = (_CODE, _PRE_TAG, _MATH, _ANNOTATION)
_MARK_GROUPS = _DRAWN_BY_MATHJAX | _LINE | _PREFORMATTED | _LINK
# Class names of line numbers in code listings, and of the anchor links next to headings.
_NUMBER_CLASSES = tuple(map(name_key, [b"ln", b"lnt"]))
_ANCHOR_CLASSES = tuple(map(name_key, [b"mark", b"hashlink", b"headeranchor"]))
_MAX_META_BYTES = 60
"""Bytes of a ``meta`` tag's attributes that are searched for the page's type."""
_OPEN, _SLASH, _NEWLINE = b"</\n"
_BLOCK, _VOID, _RAW, _BOUNDARY = kinds.BLOCK, kinds.VOID, kinds.RAW, kinds.BOUNDARY
_HEADING, _CELL, _ITEM, _SKIPPED_KIND = kinds.HEADING, kinds.CELL, kinds.ITEM, kinds.SKIPPED


class ScannedPage(NamedTuple):
    """The elements, text blocks and text of a parsed page, as ``scan`` returns them."""

    elements: Records
    """The elements in the order of their start tags. Element 0 is the root."""
    blocks: Records
    text: Data
    """The text of all blocks, with collapsed white space. Character references are not resolved."""
    title: Data
    source: Data = np.frombuffer(PADDING, np.uint8)
    """The page's bytes."""
    types: int = 0
    """The page types that the markup declares, as bits of ``PAGE_TYPES``."""


def scan(html: str | bytes) -> ScannedPage:
    """Parse a page into elements and text blocks.

    If ``html`` is bytes, it must be valid UTF-8.
    """
    source = html if isinstance(html, bytes) else html.encode("utf-8", "replace")
    data, tree = _build_tree(source)
    # Rewrite the formulas as TeX and parse again. Few pages have any, so the second pass costs little.
    if count := tree.state[NUM_FORMULAS]:
        tags = tree.formulas[:count].tolist()
        # A tag whose name starts with "s" is a script. The other candidates are `img` and `math` tags.
        has_scripts = any(source[start + 1] in b"sS" for start, _ in tags)
        data, tree = _build_tree(write_formulas(source, tags), has_tex_scripts=has_scripts)
    state = tree.state
    return ScannedPage(
        tree.elements[: state[NUM_ELEMENTS]],
        tree.blocks[: state[NUM_BLOCKS]],
        tree.text[: state[TEXT_BYTES]],
        data[state[TITLE_START] : state[TITLE_END]].copy(),
        data,
        int(state[TYPES]),
    )


def _build_tree(source: bytes, *, has_tex_scripts: bool = False) -> tuple[Data, PageTree]:
    data = np.frombuffer(source + PADDING, np.uint8)
    tree = new_tree(data)
    tree.state[HAS_TEX_SCRIPTS] = has_tex_scripts
    _scan(data, len(source), tree, names())
    return data, tree


@compiled_lean
def _scan(data: Data, size: int, tree: PageTree, names: Names) -> None:
    """Fill ``tree`` from the first ``size`` bytes of ``data``."""
    tree.state[NUM_ELEMENTS], tree.state[FORMULA] = 1, -1
    tree.elements[0]["kind"] = _BLOCK | _BOUNDARY
    # Skip a UTF-8 byte order mark.
    place = 3 if data[0] == 0xEF and data[1] == 0xBB and data[2] == 0xBF else 0
    while place < size:
        following = data[place + 1] if data[place] == _OPEN else 0
        if is_letter(following):
            place = _start_tag(data, place + 1, size, tree, names)
        elif following == _SLASH and is_letter(data[place + 2]):
            place = _end_tag(data, place + 2, size, tree, names)
        elif following in (_SLASH, ord("!"), ord("?")):
            place = skip_declaration(data, place, size)
        else:
            end = find_byte(data, place + 1, size, _OPEN)
            add_text(data, place, end, tree)
            place = end
    end_block(tree)


@compiled_inline
def _tag_of(key: int, names: Names) -> int:
    """Return the number of the tag whose name has the hash ``key``, or 0 for an unknown tag."""
    slot = np.uint64(key) % np.uint64(NUM_TAG_SLOTS)
    return int(names.numbers[slot]) if names.keys[slot] == key else 0


@compiled_inline
def _start_tag(data: Data, start: int, size: int, tree: PageTree, names: Names) -> int:
    """Read the start tag whose name begins at ``start``, and return the offset after the tag.

    For an element with raw text, such as ``script``, returns the offset after that text.
    """
    state, elements = tree.state, tree.elements
    name_end, key = read_name(data, start, size)
    place, groups, class_hash = read_attributes(data, name_end, size, names)
    tag = _tag_of(key, names)
    kind = names.kinds[tag]
    # A final "/>" closes only raw-text elements, skipped elements and their content, and unknown tags.
    is_self_closing = data[place - 2] == _SLASH and (
        kind & (_RAW | _SKIPPED_KIND) or state[SKIPPED] or not tag
    )
    # Calls that pass the tree are costly, so most tags are ruled out here.
    if tag in (_META, _IMG, _SCRIPT) or key in _MATH_KEYS or groups & _PAGE_TYPES:
        _record_types_and_formula(data, (start, name_end, place), (key, tag), groups, tree, names)
        if tag == _SCRIPT and not is_self_closing:
            end = skip_script(data, place, size)
            state[TYPES] |= declared_types(data, name_end, place, end, names)
            return end
    if kind & _RAW and not is_self_closing:
        end = skip_raw(data, place, size, key)
        if tag == _TITLE and not state[TITLE_END] and not state[SKIPPED]:
            state[TITLE_START], state[TITLE_END] = place, end
        return end
    # Close the elements that this tag ends, and count the tag for the current block.
    _close_implied(tag, kind, tree)
    if kind & _BLOCK:
        break_line(tree, tag == _BR)
    block = tree.blocks[state[NUM_BLOCKS]]
    block["num_tags"] += 1
    block["num_images"] += tag == _IMG
    block["num_breaks"] += tag == _BR
    if kind & _VOID or is_self_closing:
        return place
    # Open the element. Only an ``a`` element can be a link.
    is_link = tag == _A and groups & _LINK
    block["num_links"] += bool(is_link)
    groups = (groups | word_groups(data, start, name_end, names)) & ~_LINK | (_LINK if is_link else 0)
    groups = _correct_groups(data, place, size, tag, class_hash, groups)
    if elements[state[TOP]]["depth"] >= MAX_DEPTH:
        _close(state[TOP], tree)
    _open(key, tag, kind, groups, class_hash, tree)
    elements[state[TOP]]["source"], elements[state[TOP]]["source_end"] = name_end, place
    # Switch to skipping or to code if the element calls for it, and write its inline marks.
    if not state[SKIPPED] and (kind & _SKIPPED_KIND or groups & _MODE_GROUPS or tag in _MODE_TAGS):
        _set_mode(data, place, size, tree)
    may_need_mark = groups & _MARK_GROUPS or tag == _CODE or key in (_SUP_KEY, _SUB_KEY)
    if may_need_mark and not state[SKIPPED]:
        _set_marks(start, tree)
    return place


@compiled_inline
def _correct_groups(data: Data, place: int, size: int, tag: int, style: int, groups: int) -> int:
    """Return an element's groups, corrected for its tag, its class and its content at ``place``."""
    is_anchor = tag == _A and style in _ANCHOR_CLASSES and not ord("0") <= data[place] <= ord("9")
    if style in _NUMBER_CLASSES or is_anchor:
        groups |= _LINE_NUMBER
    # Such an element holds the code itself, and not only its line numbers.
    if groups & _LINE_NUMBER and (tag == _OL or has_letters(data, place, size)):
        groups &= ~_LINE_NUMBER
    # Keep the hidden sign of a fraction that the page draws. Without the sign, 1/2 would become 12.
    if groups & UNSEEN and data[place + 1] == _OPEN and data[place] in (_SLASH, ord("+"), ord(" ")):
        groups &= ~UNSEEN
    return groups | UNSEEN if tag == _NOSCRIPT else groups


@compiled_inner
def _record_types_and_formula(
    data: Data, places: tuple[int, int, int], name: tuple[int, int], groups: int, tree: PageTree, names: Names
) -> None:
    """Record the page types that a tag declares, and the tag's position if it may begin a formula."""
    start, name_end, end = places
    key, tag = name
    state = tree.state
    if tag == _META:
        groups = word_groups(data, name_end, min(end, name_end + _MAX_META_BYTES), names)
    state[TYPES] |= groups & _PAGE_TYPES
    if state[SKIPPED]:
        return
    if key in _MATH_KEYS or (
        tag in (_IMG, _SCRIPT) and may_be_formula(data, key, name_end, end, groups, names)
    ):
        tree.formulas[state[NUM_FORMULAS], 0] = start - 1
        tree.formulas[state[NUM_FORMULAS], 1] = end
        state[NUM_FORMULAS] += 1


@compiled_inner
def _set_marks(start: int, tree: PageTree) -> None:
    """Mark the start of a superscript, subscript, inline code or footnote for the newest element.

    Also switches to preformatted text for a line of a code listing, and skips a formula that MathJax has
    drawn. ``start`` is the offset of the element's tag name.
    """
    state = tree.state
    element = tree.elements[state[TOP]]
    parent = tree.elements[element["parent"]]
    groups = element["groups"]
    if groups & _DRAWN_BY_MATHJAX and state[HAS_TEX_SCRIPTS]:  # the formula's TeX source follows
        state[SKIPPED] = state[TOP]
    if (state[PRE] and element["key"] != _SUP_KEY) or state[SKIPPED]:
        return
    is_line = groups & _LINE and (parent["groups"] | tree.elements[parent["parent"]]["groups"]) & _IN_LISTING
    if element["kind"] & _BLOCK and (groups & _PREFORMATTED or is_line):
        state[PRE] = state[TOP]
    key = element["key"]
    if key == _SUP_KEY:
        mark = SUPERSCRIPT_MARK
    elif key == _SUB_KEY:
        mark = SUBSCRIPT_MARK
    else:
        mark = 0
    element["mark"] = CODE_MARK if element["tag"] == _CODE else mark
    if element["mark"]:
        add_byte(element["mark"], tree)
    # A superscript at the start of a link, or a link inside a superscript, refers to a footnote.
    begins_link = parent["groups"] & _LINK and parent["source_end"] == start - 1
    if (key == _SUP_KEY and begins_link) or (groups & _LINK and parent["key"] == _SUP_KEY):
        add_byte(FOOTNOTE_MARK, tree)


@compiled_inline
def _open(key: int, tag: int, kind: int, groups: int, style: int, tree: PageTree) -> None:
    """Append a child to the innermost open element, and make the child the innermost one."""
    state = tree.state
    index = state[NUM_ELEMENTS]
    parent = tree.elements[np.uint64(state[TOP])]
    element = tree.elements[np.uint64(index)]
    element["key"], element["tag"], element["kind"], element["groups"] = key, tag, kind, groups
    element["parent"], element["depth"] = state[TOP], parent["depth"] + 1
    element["inherited"] = parent["inherited"] | groups
    element["holder"] = index if kind & _BLOCK and not state[PRE] else parent["holder"]
    element["path"] = (parent["style"] * 131 + key) & HASH_MASK
    element["style"] = (element["path"] * 131 + style + 1) & HASH_MASK
    element["cell"] = index if kind & _CELL else parent["cell"]
    element["item"] = index if tag == _LI else parent["item"]
    element["num_unseen"] = min(parent["num_unseen"] + (groups & UNSEEN != 0), 255)
    if kind & _CELL:
        element["column"] = parent["column"]
        parent["column"] += 1
    state[TOP] = index
    state[NUM_ELEMENTS] = index + 1


@compiled_inner
def _set_mode(data: Data, place: int, size: int, tree: PageTree) -> None:
    """Decide whether the newest element's content, at ``place``, is skipped or read as code or TeX."""
    state = tree.state
    element = tree.elements[state[TOP]]
    block_start = tree.blocks[state[NUM_BLOCKS]]["start"]
    tag, kind, groups = element["tag"], element["kind"], element["groups"]
    if kind & _SKIPPED_KIND or groups & _DRAWN_FORMULA:
        state[SKIPPED] = state[TOP]
    if groups & _LINE_NUMBER and tag != _CODE and (tag == _A or kind & _CELL or state[PRE]):
        # Skip only a number or an anchor sign, since the class may also be on code or on a heading's text.
        first_byte = first_visible(data, place, size)
        # 0xC2 is the first byte of ¶.
        if ord("0") <= first_byte <= ord("9") or (tag == _A and first_byte in (0xC2, ord("#"), ord("&"))):
            state[SKIPPED] = state[TOP]
    is_listing = tag == _CODE and state[TEXT_BYTES] == block_start and has_indented_lines(data, place, size)
    if not state[PRE] and (tag == _PRE_TAG or is_listing or (kind & _CELL and groups & _CODE_LINE)):
        state[PRE] = state[TOP]
    if tag == _MATH:
        state[FORMULA] = state[TEXT_BYTES]
    if tag == _ANNOTATION:  # the formula's source replaces its symbols
        if state[FORMULA] >= block_start:
            state[TEXT_BYTES], state[FORMULA] = state[FORMULA], -1
        add_byte(ord("$"), tree)


@compiled_inline
def _close_implied(tag: int, kind: int, tree: PageTree) -> None:
    """Close the open elements that a new start tag ends implicitly, as ``<li>`` ends an open ``li``."""
    elements, state = tree.elements, tree.state
    if kind & _BLOCK and state[SKIPPED] and elements[state[SKIPPED]]["tag"] == _SVG:
        _close(state[SKIPPED], tree)
    holder = elements[state[TOP]]["holder"]
    is_heading_again = kind & elements[holder]["kind"] & _HEADING
    if kind & _BLOCK and tag != _BR and (elements[holder]["tag"] == _P or is_heading_again):
        _close(holder, tree)
    # An item, cell, row or link ends the previous one of its kind. Search the open elements for it, but not
    # beyond the list, row, table or block that holds the new tag.
    if not kind & (_ITEM | _CELL) and tag not in (_TR, _A):
        return
    index = state[TOP]
    while index:
        open_tag, open_kind = elements[index]["tag"], elements[index]["kind"]
        if open_tag == tag or kind & open_kind & (_ITEM | _CELL):
            _close(index, tree)
            return
        is_boundary = open_kind & _BOUNDARY and not (tag == _TR and open_kind & _CELL)
        if (
            is_boundary
            or (kind & _ITEM and open_tag in (_UL, _OL, _DL))
            or (kind & _CELL and open_tag == _TR)
        ):
            return
        if tag == _A and open_kind & _BLOCK:
            _end_link(index, tree)
            return
        index = elements[index]["parent"]


@compiled_inner
def _end_link(index: int, tree: PageTree) -> None:
    """End a link that is open around a block-level element, and leave that element open."""
    index = tree.state[TOP]
    while tree.elements[index]["inherited"] & _LINK:
        tree.elements[index]["inherited"] &= ~_LINK
        index = tree.elements[index]["parent"]


@compiled_inline
def _end_tag(data: Data, start: int, size: int, tree: PageTree, names: Names) -> int:
    """Read the end tag whose name begins at ``start``, and return the offset after the tag."""
    place, key = read_name(data, start, size)
    if data[place] != ord(">"):
        place = find_byte(data, place, size, ord(">"))
    place = min(place + 1, size)
    tag = _tag_of(key, names)
    kind = names.kinds[tag]
    elements = tree.elements
    index = tree.state[TOP]
    # Search the open elements for the one to close, from the inside out. A stray end tag closes nothing.
    while index and not kind & (_VOID | _RAW):
        open_kind = elements[index]["kind"]
        if elements[index]["key"] == key or kind & open_kind & _HEADING:
            if tag == _ANNOTATION:
                add_byte(ord("$"), tree)
            _close(index, tree)
            # Skip a newline after a block's end tag, so that code gets one line break and not two.
            return place + bool(kind & _BLOCK and data[place] == _NEWLINE)
        # The search stops at a boundary such as a cell, except for an end tag that may close what is inside
        # it.
        crosses_boundary = (tag in (_TABLE, _TR) and open_kind & _CELL) or kind & _SKIPPED_KIND
        if (open_kind & _BOUNDARY and not crosses_boundary) or (
            tag == _LI and elements[index]["tag"] in (_UL, _OL)
        ):
            break
        # An inline end tag does not close a block-level element.
        if open_kind & _BLOCK and not kind & (_BLOCK | _SKIPPED_KIND):
            if tag == _A:
                _end_link(index, tree)
            break
        index = elements[index]["parent"]
    if tag in (_P, _BR):  # browsers make an empty element of these
        break_line(tree, tag == _BR)
    return place


@compiled_inner
def _close(index: int, tree: PageTree) -> None:
    """Close the open element ``index`` and all open elements inside it."""
    state, elements = tree.state, tree.elements
    if elements[index]["mark"]:
        add_byte(elements[index]["mark"] + 1, tree)
    if index <= state[PRE]:
        state[PRE] = 0
    # A skipped element must not break the line. So skipping ends before the line break if an ancestor of the
    # skipped element closes, and after it if the skipped element itself closes.
    if index < state[SKIPPED]:
        state[SKIPPED] = 0
    if elements[state[TOP]]["holder"] >= index or elements[index]["kind"] & _BLOCK:
        break_line(tree, False)
    if index == state[SKIPPED]:
        state[SKIPPED] = 0
    state[TOP] = elements[index]["parent"]
