"""Compute the features of a page's blocks from their text, place in the tree and class names.

The models of the ``fast`` extractor were trained on these columns, so their order and values must not change.
Most columns have no name of their own, and are written as an offset from the start of their part, as in
``_TEXT + 11``.

*Mass* is the length of paragraphs outside links. Lengths count a Chinese, Japanese or Korean character as
2.5. A *group* is a set of words in class names and ids, such as those for comments (see ``names``). A block's
*holder* is its enclosing block-level element. Only the four basic arithmetic operations are used on floats,
so that every machine gets the same bits.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inline, compiled_inner
from tokenmill.data.extraction.fast.markup import Data, word_groups
from tokenmill.data.extraction.fast.names import GROUPS, HASH_MASK, HEADING, Names, names, tag_number
from tokenmill.data.extraction.fast.page_tree import Records
from tokenmill.data.extraction.fast.scan import ScannedPage

Floats = npt.NDArray[np.float32]
Indices = npt.NDArray[np.int32]
NUM_GROUPS = len(GROUPS)
NUM_LEVELS = 4
LENGTH, LINKS, MASS, _LINK_SHARE, ENDING, _TITLE_SHARE, _TITLE_COVER = range(7)
# The first column of each part of the features.
_TEXT = 7
_NEIGHBOURS = 28
_PLACE = 44
_LEVELS = 60
_SIMILAR = _LEVELS + 6 * NUM_LEVELS
_GROUPS = _SIMILAR + 10
_PAGE_GROUPS = tuple(map(list(GROUPS).index, ("body", "article", "main", "comment", "side", "hidden")))
"""Groups whose share of the whole page is a feature. Being outside one matters only if it exists."""
NUM_FEATURES = _GROUPS + NUM_GROUPS + len(_PAGE_GROUPS)
"""Number of columns that ``describe`` fills."""
LEGAL_WORDS = _TEXT + 11
TAG = _TEXT + 15
GROUP_COLUMNS = slice(_GROUPS, _GROUPS + NUM_GROUPS)
_COUNT, _POINTS, _OWN_MASS = 3, 4, 5
"""Columns of the sums by element, after LENGTH, LINKS and MASS.

They hold the number of blocks, a score from the mass closely below the element, and the mass directly in it.
"""
_MIN_PARAGRAPH = 30
_SHORT_TEXT = 160
_TITLE_SLOTS = 4096  # size of the hash table of the title's 5-grams
_H1 = tag_number("h1")
_TEXT_GROUPS = tuple(
    sum(1 << list(GROUPS).index(name) for name in part.split())
    for part in (
        "comment",
        "social embed",
        "signup advert",
        "legal overlay",
        "related",
        "media caption",
        "meta tags",
    )
)
"""Bit masks of the word groups that are searched for in a block's text. Each mask is one feature."""
_OTHER, _STOP, _COMMA, COLON, _QUOTE, _BRACKET, _DIGIT, _UPPER, _LOWER, _SPACE, _SIGN, _ELLIPSIS = range(12)
NUM_ENDINGS = _ELLIPSIS + 1
_CLASSES = np.zeros(0x10000, np.uint8)
"""The class of each character in Unicode's basic plane, such as ``_STOP`` or ``_DIGIT``."""
for _class, _characters in (
    (_STOP, ".!?。！？।؟۔።"),
    (_COMMA, ",;،、，；"),
    (COLON, ":："),
    (_QUOTE, "\"'”“’»«」』"),
    (_BRACKET, ")]）】"),
    (_SPACE, " \n"),
    (_SIGN, "|©@/>·•›→"),
    (_ELLIPSIS, "…"),
    (_DIGIT, "0123456789"),
    (_UPPER, "".join(filter(str.isupper, map(chr, range(0x530))))),
    (_LOWER, "".join(filter(str.islower, map(chr, range(0x530))))),
):
    _CLASSES[[ord(character) for character in _characters]] = _class


def describe(page: ScannedPage, num_columns: int = NUM_FEATURES) -> Floats:
    """Return one row of features per block. Columns beyond ``NUM_FEATURES`` are left at zero."""
    features = np.zeros((len(page.blocks), num_columns), np.float32)
    _describe(page, features, names(), _CLASSES)
    return features


@compiled
def _describe(page: ScannedPage, features: Floats, names: Names, classes: Data) -> None:
    count = len(page.blocks)
    # Three keys by which blocks count as similar: the holder's path, the element's style, and the text's
    # hash.
    keys = np.empty((3, count), np.int64)
    title_slots = np.zeros(_TITLE_SLOTS, np.uint8)
    class_counts = np.zeros(NUM_ENDINGS, np.int64)
    # Features of each block alone.
    _title_overlap(page.title, 0, len(page.title), title_slots, True)
    for index in range(count):
        keys[2, index] = _text_features(page, index, features, classes, class_counts)
        _markup_features(page, index, features, title_slots, names)
        holder = page.elements[page.blocks[index]["holder"]]
        keys[0, index] = holder["path"]
        keys[1, index] = page.elements[page.blocks[index]["element"]]["style"]
    # Features from the tree and the neighbours. `above` is each element's nearest ancestor with more blocks.
    sums = np.zeros((len(page.elements), 6), np.float32)
    above = np.zeros(len(page.elements), np.int32)
    _sum_by_element(page, features, sums, above)
    _level_features(page, features, sums, above)
    _neighbour_features(features)
    _place_features(features, page.blocks, page.elements, sums)
    _group_features(page, features, sums, np.empty((len(page.elements), NUM_GROUPS), np.float32))
    # Features of each block's sets of similar blocks.
    firsts = np.empty(count, np.int32)
    slots = np.empty(2 * count + 1, np.int32)
    totals = np.empty((count, 4), np.float32)
    for kind in range(3):
        find_firsts(keys[kind], slots, firsts)
        _similar_block_features(features, firsts, totals, _SIMILAR + 4 * kind, 2 if kind == 2 else 4)


@compiled_inline
def _next_character(text: Data, place: int, end: int) -> tuple[int, int]:
    """Decode the character at a byte offset, and return its code point and the next offset.

    Character references and four-byte characters are returned as an apostrophe.
    """
    byte = int(text[np.uint64(place)])
    if byte == ord("&"):
        for last in range(place + 2, min(place + 10, end)):
            if text[last] == ord(";"):
                return ord("'"), last + 1
    if byte < 0x80:
        return byte, place + 1
    if byte < 0xE0:
        return (byte & 0x1F) << 6 | text[place + 1] & 0x3F, place + 2
    if byte < 0xF0:
        return (byte & 0xF) << 12 | (text[place + 1] & 0x3F) << 6 | text[place + 2] & 0x3F, place + 3
    return ord("'"), place + 4


@compiled_inline
def _text_features(
    page: ScannedPage, index: int, features: Floats, classes: Data, counts: npt.NDArray[np.int64]
) -> int:
    """Fill in the features of a block's characters, and return a hash of its text."""
    block = page.blocks[index]
    row = features[index]
    offset_in_text = int(block["start"])
    end = int(block["end"])
    text_hash = 0
    num_cjk = 0  # Chinese, Japanese and Korean characters
    num_characters = 0
    # The classes of the first, the last and the second to last character.
    first_class = 0
    last_class = 0
    previous_class = 0
    counts[:] = 0
    while offset_in_text < end:
        code = int(page.text[np.uint64(offset_in_text)])
        is_plain = code < 0x80 and code != ord("&")
        code, offset_in_text = (
            (code, offset_in_text + 1) if is_plain else _next_character(page.text, offset_in_text, end)
        )
        previous_class = last_class
        last_class = classes[np.uint64(code)]
        first_class = first_class if num_characters else last_class
        counts[np.uint64(last_class)] += 1
        num_characters += 1
        num_cjk += 0x2E80 <= code < 0xD7B0
        text_hash = (text_hash * 131 + code) & HASH_MASK
    length = num_characters + 1.5 * num_cjk
    link_share = block["link_bytes"] / (end - block["start"])
    row[LENGTH] = length
    row[LINKS] = length * link_share
    row[_LINK_SHARE] = link_share
    is_heading = page.elements[block["holder"]]["kind"] & HEADING
    row[MASS] = (
        length * (1 - link_share) if length >= _MIN_PARAGRAPH and link_share <= 0.5 and not is_heading else 0
    )
    if last_class == previous_class == _STOP:
        row[ENDING] = _ELLIPSIS
    elif last_class == _QUOTE and previous_class == _STOP:
        row[ENDING] = _STOP
    else:
        row[ENDING] = last_class
    row[_TEXT] = first_class
    row[_TEXT + 1] = counts[_STOP]
    for offset, kind in enumerate((_STOP, _COMMA, COLON, _DIGIT, _UPPER, _SIGN)):
        row[_TEXT + 2 + offset] = counts[kind] / length
    return text_hash


@compiled_inline
def _title_overlap(text: Data, start: int, end: int, slots: Data, is_title: bool) -> int:
    """Count the byte 5-grams of a text that also occur in the page's title.

    With ``is_title``, the text is the title, and its 5-grams are recorded in the hash table ``slots``.
    """
    window = 0
    num_shared = 0
    for place in range(start, end):
        # `window` holds the last five bytes. Setting bit 0x20 makes ASCII letters lower case.
        window = (window << 8 | text[np.uint64(place)] | 0x20) & 0xFFFFFFFFFF
        slot = np.uint64((window * 1_000_003 >> 30 ^ window * 31 >> 3) & _TITLE_SLOTS - 1)
        if place >= start + 4:
            if is_title:
                slots[slot] = 1
            num_shared += slots[slot]
    return num_shared


@compiled_inline
def _markup_features(page: ScannedPage, index: int, features: Floats, title: Data, names: Names) -> None:
    """Fill in a block's overlap with the title, its telltale words, its tags and its markup counts."""
    block = page.blocks[index]
    row = features[index]
    start = int(block["start"])
    end = int(block["end"])
    holder = page.elements[block["holder"]]
    if end - start < 3 * _SHORT_TEXT:
        found = _title_overlap(page.text, start, end, title, False)
        row[_TITLE_SHARE] = found / max(end - start - 4, 1)
        row[_TITLE_COVER] = found / max(len(page.title), 1)
    words = word_groups(page.text, start, end, names) if row[LENGTH] < 2 * _SHORT_TEXT else 0
    for offset, groups in enumerate(_TEXT_GROUPS):
        row[_TEXT + 8 + offset] = words & groups != 0
    row[TAG] = holder["tag"]
    row[_TEXT + 16] = page.elements[holder["parent"]]["tag"]
    row[_TEXT + 17] = block["num_links"]
    row[_TEXT + 18] = block["num_tags"]
    row[_TEXT + 19] = block["num_images"]
    row[_TEXT + 20] = block["num_breaks"]


@compiled_inner
def _sum_by_element(page: ScannedPage, features: Floats, sums: Floats, above: Indices) -> None:
    """Sum the blocks' features per element, and find each element's next ancestor with more blocks."""
    elements = page.elements
    for index in range(len(page.blocks)):
        element = page.blocks[index]["element"]
        for column in range(_COUNT):
            sums[element, column] += features[index, column]
        sums[element, _COUNT] += 1
    # Parents come before their children, so one backward pass sums each subtree.
    for element in range(len(elements) - 1, 0, -1):
        for column in range(_COUNT + 1):
            sums[elements[element]["parent"], column] += sums[element, column]
    for element in range(1, len(elements)):
        parent = elements[element]["parent"]
        above[element] = parent if sums[parent, _COUNT] > sums[element, _COUNT] else above[parent]
    # Credit each block's mass to its nearest element with several blocks, and a part of it to the next one.
    for index in range(len(page.blocks)):
        element = page.blocks[index]["element"]
        mass = features[index, MASS]
        container = element if sums[element, _COUNT] > 1 else above[element]
        sums[container, _OWN_MASS] += mass
        sums[container, _POINTS] += mass
        sums[above[container], _POINTS] += 0.4 * mass if container else 0


@compiled_inner
def _level_features(page: ScannedPage, features: Floats, sums: Floats, above: Indices) -> None:
    """Fill in the features of each block's ancestors, and its path to the page's best element.

    The best element is the one with the most mass closely below it, discounted for links.
    """
    page_mass = sums[0, MASS] + 1
    best = 0
    for element in range(len(sums)):
        sums[element, _POINTS] *= 1 - sums[element, LINKS] / (sums[element, LENGTH] + 1)
        best = element if sums[element, _POINTS] > sums[best, _POINTS] else best
    for index in range(len(page.blocks)):
        block_element = page.blocks[index]["element"]
        row = features[index]
        element = block_element if sums[block_element, _COUNT] > 1 else above[block_element]
        row[_PLACE + 15] = page.elements[block_element]["depth"] - page.elements[element]["depth"]
        for level in range(NUM_LEVELS):
            column = _LEVELS + 6 * level
            length = sums[element, LENGTH]
            row[column] = sums[element, MASS] / page_mass
            row[column + 1] = sums[element, LINKS] / length
            row[column + 2] = sums[element, _COUNT]
            row[column + 3] = length / sums[element, _COUNT]
            row[column + 4] = sums[element, _POINTS] / (sums[best, _POINTS] + 1)
            row[column + 5] = sums[element, _OWN_MASS]
            element = above[element]
        # Climb from the block and from the best element to their common ancestor.
        from_block = block_element
        from_best = best
        num_up = 0
        num_down = 0
        while from_block != from_best:  # the later of two elements cannot be the other's ancestor
            if from_block > from_best:
                num_up += 1
                from_block = above[from_block]
            else:
                num_down += 1
                from_best = above[from_best]
        row[_PLACE + 11] = num_up
        row[_PLACE + 12] = num_down if block_element >= best else -num_down
        row[_PLACE + 13] = sums[from_block, MASS] / (sums[best, MASS] + 1)
        row[_PLACE + 14] = sums[best, _POINTS] / page_mass


@compiled_inner
def _neighbour_features(features: Floats) -> None:
    """Fill in the features of each block's neighbours, and averages that fade with the distance."""
    count = len(features)
    for side in range(2):
        step = 1 - 2 * side  # forwards for the blocks before, backwards for those after
        column = _NEIGHBOURS + 8 * side
        near_mass = 0.0
        far_mass = 0.0
        link_share = 0.0
        for index in range(side * (count - 1) + step, count if step > 0 else -1, step):
            row = features[index]
            neighbour = features[index - step]
            near_mass = 0.6 * near_mass + 0.4 * min(neighbour[MASS], 400)
            far_mass = 0.9 * far_mass + 0.1 * min(neighbour[MASS], 400)
            link_share = 0.7 * link_share + 0.3 * neighbour[_LINK_SHARE]
            row[column] = neighbour[LENGTH]
            row[column + 1] = neighbour[_LINK_SHARE]
            row[column + 2] = neighbour[ENDING]
            row[column + 3] = near_mass
            row[column + 4] = far_mass
            row[column + 5] = link_share
            row[column + 6] = neighbour[TAG]
            row[column + 7] = neighbour[_TEXT + 18]


@compiled_inner
def _place_features(features: Floats, blocks: Records, elements: Records, sums: Floats) -> None:
    """Fill in each block's position in the page, and its distance from the headline."""
    count = len(features)
    page_mass = sums[0, MASS] + 1

    # The headline is the block that resembles the title most, with a bonus for headings.
    headline = 0
    headline_score = 0.0
    for index in range(count):
        row = features[index]
        is_heading = elements[blocks[index]["holder"]]["kind"] & HEADING != 0
        score = row[_TITLE_SHARE] * row[_TITLE_COVER] * (1 + is_heading) * (1 - 0.3 * row[_LINK_SHARE])
        score += 0.1 * (row[TAG] == _H1) * (1 - 0.9 * row[_LINK_SHARE])
        if score > headline_score:
            headline = index
            headline_score = score

    # The mass, link text and short comment labels before each block, and the same relative to the headline.
    mass = 0.0
    links = 0.0
    comments = 0.0
    for index in range(count):
        row = features[index]
        row[_PLACE] = index / count
        row[_PLACE + 1] = mass
        row[_PLACE + 2] = links
        row[_PLACE + 3] = comments
        mass += row[MASS]
        links += row[LINKS]
        comments += row[_TEXT + 8] > 0 and row[LENGTH] < _MIN_PARAGRAPH and row[_LINK_SHARE] < 0.5
    for column in range(1, 4):
        origin = features[headline, _PLACE + column]
        for index in range(count):
            features[index, _PLACE + 3 + column] = features[index, _PLACE + column] - origin

    # Overwrite the absolute sums with their final values, and describe the ancestor shared with the headline.
    for index in range(count):
        row = features[index]
        row[_PLACE + 1] = row[_PLACE + 1] / page_mass
        row[_PLACE + 2] = page_mass
        row[_PLACE + 3] = row[MASS] / page_mass
        row[_PLACE + 7] = index - headline
        row[_PLACE + 8] = headline_score
        from_block = blocks[index]["element"]
        from_headline = blocks[headline]["element"]
        while from_block != from_headline:
            if from_block > from_headline:
                from_block = elements[from_block]["parent"]
            else:
                from_headline = elements[from_headline]["parent"]
        row[_PLACE + 9] = sums[from_block, MASS] / page_mass
        row[_PLACE + 10] = sums[from_block, _COUNT] / count


@compiled_inner
def _group_features(page: ScannedPage, features: Floats, sums: Floats, shares: Floats) -> None:
    """Fill in, per group, the share of the page's mass in the nearest enclosing element of that group.

    The value is -1 if there is no such element. The share matters because a class ``sidebar`` is telling on a
    small box, but not on the wrapper of the whole page.
    """
    page_mass = sums[0, MASS] + 1
    shares[0, :] = -1
    for element in range(1, len(page.elements)):
        parent = page.elements[element]["parent"]
        groups = page.elements[element]["groups"]
        share = sums[element, MASS] / page_mass
        for group in range(NUM_GROUPS if sums[element, _COUNT] else 0):
            shares[element, group] = share if groups >> group & 1 else shares[parent, group]
    for index in range(len(features)):
        element = page.blocks[index]["element"]
        for group in range(NUM_GROUPS):
            features[index, _GROUPS + group] = shares[element, group]
    # The share of the page's mass within each of these groups. It is negated for a block outside the group.
    for offset, group in enumerate(_PAGE_GROUPS):
        mass_inside = 0.0
        for row in features:
            mass_inside += row[MASS] if row[_GROUPS + group] >= 0 else 0
        for row in features:
            row[_GROUPS + NUM_GROUPS + offset] = (
                -mass_inside / page_mass if row[_GROUPS + group] < 0 else mass_inside / page_mass
            )


@compiled_inner
def find_firsts(keys: npt.NDArray[np.int64], slots: Indices, firsts: Indices) -> None:
    """Write into ``firsts`` the index of the first occurrence of each key.

    ``slots`` is scratch space for a hash table, and must be longer than ``keys``.
    """
    slots[:] = -1
    for index in range(len(keys)):
        slot = ((keys[index] % 2_147_483_647 * 2_654_435_761) & 0xFFFFFFFF) * len(slots) >> 32  # no division
        while slots[slot] >= 0 and keys[slots[slot]] != keys[index]:
            slot = slot + 1 if slot + 1 < len(slots) else 0
        slots[slot] = index if slots[slot] < 0 else slots[slot]
        firsts[index] = slots[slot]


@compiled_inner
def _similar_block_features(
    features: Floats, firsts: Indices, totals: Floats, column: int, width: int
) -> None:
    """Fill in ``width`` features of each block's set of similar blocks, from ``column`` on.

    ``firsts`` identifies the sets, which are the blocks with the same path, class or text.
    """
    totals[:] = 0
    largest_mass = 1.0
    for index in range(len(features)):
        total = totals[firsts[index]]
        for sum_column in range(_COUNT):
            total[sum_column] += features[index, sum_column]
        total[_COUNT] += 1
        largest_mass = max(largest_mass, total[MASS])
    for index in range(len(features)):
        row = features[index]
        total = totals[firsts[index]]
        row[column] = total[_COUNT]
        row[column + 1] = index - firsts[index]
        if width > 2:
            row[column + 1] = total[MASS] / largest_mass
            row[column + 2] = total[LINKS] / total[LENGTH]
            row[column + 3] = total[LENGTH] / total[_COUNT]
