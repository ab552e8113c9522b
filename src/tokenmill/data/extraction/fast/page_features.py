"""The features that distinguish threads, listings and products from articles.

A *record* is an element of several blocks with siblings of its kind: a post, a product's card, a teaser. A
*role* is a group of keywords in class names (``names.ROLES``), and a *landmark* is a tag such as ``nav``.
*Mass* is the length of paragraphs outside links, as in ``features``.

Features of the whole page describe its content and never its markup. The annotated articles are older than
the other training pages, so the models would otherwise learn to recognise a page's age.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inner
from tokenmill.data.extraction.fast.features import LENGTH, LINKS, MASS, NUM_FEATURES, Floats, find_firsts
from tokenmill.data.extraction.fast.markup import UNSEEN, find_byte, word_groups
from tokenmill.data.extraction.fast.names import (
    GROUPS,
    HASH_MASK,
    HEADING,
    PAGE_TYPES,
    PHRASES,
    ROLES,
    TAGS,
    Names,
    phrase_names,
    tag_number,
)
from tokenmill.data.extraction.fast.scan import ScannedPage

_LANDMARKS = ("main", "article", "nav", "header", "footer", "aside", "form", "button", "blockquote", "time")
_NUM_GROUPS, _NUM_ROLES, _NUM_TYPES, _NUM_PHRASES = map(len, (GROUPS, ROLES, PAGE_TYPES, PHRASES))
_LANDMARK_BITS = np.zeros(len(TAGS), np.int64)
_LANDMARK_BITS[list(map(tag_number, _LANDMARKS))] = 1 << _NUM_ROLES + np.arange(len(_LANDMARKS))
# There is one share for each role, one for each landmark, and one for hidden elements.
_NUM_SHARES = _NUM_ROLES + len(_LANDMARKS) + 1
_PAGE_SHARES = (*map(list(ROLES).index, ("forum", "message", "product")), _NUM_ROLES, _NUM_ROLES + 1)
_SECTION_PHRASES = tuple(map(list(PHRASES).index, ("rating", "notice", "others", "responses", "questions")))
# The first column of each part of these features.
_SHARES = NUM_FEATURES
_OF_PAGE = _SHARES + _NUM_SHARES
_TYPES = _OF_PAGE + len(_PAGE_SHARES)
_WORDS = _TYPES + _NUM_TYPES
_SECTION = _WORDS + _NUM_PHRASES + 2
_RECORDS = _SECTION + len(_SECTION_PHRASES) + 2
NUM_PAGE_FEATURES = _RECORDS + 15
"""Number of columns up to and including the features of this module."""
SHARE_COLUMNS = slice(_SHARES, _OF_PAGE)
# Columns of the arrays of sums, after LENGTH, LINKS and MASS.
_COUNT = 3
_NUM_RECORDS = 4
_MAX_PHRASE_BYTES = 200
_MAX_TITLE_LENGTH = 50


def add_page_features(page: ScannedPage, features: Floats) -> None:
    """Fill in this module's columns of ``features``, after those that ``describe`` has filled."""
    _add_features(page, features, phrase_names(), _LANDMARK_BITS)


@compiled
def _add_features(page: ScannedPage, features: Floats, phrases: Names, bits: npt.NDArray[np.int64]) -> None:
    # Sum the length, links, mass and number of the blocks in each element's subtree.
    num_elements = len(page.elements)
    sums = np.zeros((num_elements, _COUNT + 1), np.float32)
    for index in range(len(features)):
        element = page.blocks[index]["element"]
        for column in range(_COUNT + 1):
            sums[element, column] += features[index, column] if column < _COUNT else 1
    for element in range(num_elements - 1, 0, -1):
        for column in range(_COUNT + 1):
            sums[page.elements[element]["parent"], column] += sums[element, column]
    _share_features(page, features, sums, np.empty((num_elements, _NUM_SHARES), np.float32), bits)
    _phrase_features(page, features, phrases)
    # Find the records: elements of several blocks that share their parent and their style.
    containers = np.empty(num_elements, np.int64)
    num_containers = 0
    for element in range(num_elements):  # np.flatnonzero is slow to compile
        containers[num_containers] = element
        num_containers += sums[element, _COUNT] > 1
    containers = containers[:num_containers]
    keys = np.empty(len(containers), np.int64)
    for index, element in enumerate(containers):
        keys[index] = (page.elements[element]["style"] * 131 + page.elements[element]["parent"]) & HASH_MASK
    firsts = np.empty(len(containers), np.int32)
    find_firsts(keys, np.empty(2 * len(containers) + 1, np.int32), firsts)
    _record_features(page, features, sums, containers, firsts)


@compiled_inner
def _share_features(
    page: ScannedPage, features: Floats, sums: Floats, shares: Floats, bits: npt.NDArray[np.int64]
) -> None:
    """Fill in, per role and landmark, the share of the page's text in a block's nearest such ancestor.

    Roles are keywords in class names, and landmarks are tags such as ``nav``. Only paragraph text outside
    links counts. The value is -1 if there is no such ancestor. The page's declared types are filled in too.
    """
    page_mass = sums[0, MASS] + 1
    shares[0, :] = -1
    for index in range(1, len(page.elements)):
        element = page.elements[index]
        # One bit for each share column: the element's roles, its landmark tag, and whether it is hidden.
        flags = element["groups"] >> _NUM_GROUPS & (1 << _NUM_ROLES) - 1 | bits[element["tag"]]
        flags |= 1 << _NUM_SHARES - 1 if element["groups"] & UNSEEN else 0
        share = sums[index, MASS] / page_mass
        parent = element["parent"]
        for column in range(_NUM_SHARES if sums[index, _COUNT] else 0):
            shares[index, column] = share if flags >> column & 1 else shares[parent, column]
    for index in range(len(features)):
        row = features[index]
        nearest = shares[page.blocks[index]["element"]]
        for column in range(_NUM_SHARES):
            row[_SHARES + column] = nearest[column]
        for column in range(_NUM_TYPES):
            row[_TYPES + column] = page.types >> _NUM_GROUPS + _NUM_ROLES + column & 1
    for offset, column in enumerate(_PAGE_SHARES):
        mass_inside = 0.0
        for row in features:
            mass_inside += row[MASS] if row[_SHARES + column] >= 0 else 0
        for row in features:
            row[_OF_PAGE + offset] = (
                -mass_inside / page_mass if row[_SHARES + column] < 0 else mass_inside / page_mass
            )


@compiled_inner
def _phrase_features(page: ScannedPage, features: Floats, phrases: Names) -> None:
    """Fill in which phrases occur in each block, and in the heading of its section."""
    section_phrases = 0  # the phrases in the current section's heading
    section_tag = 0  # that heading's tag
    last_heading = 0  # the index of the last heading
    for index in range(len(features)):
        block = page.blocks[index]
        row = features[index]
        start = int(block["start"])
        end = int(block["end"])
        words = word_groups(page.text, start, end, phrases) if end - start < _MAX_PHRASE_BYTES else 0
        for column in range(_NUM_PHRASES):
            row[_WORDS + column] = words >> column & 1
        row[_WORDS + _NUM_PHRASES] = end - start < _MAX_TITLE_LENGTH and _has_price(page, start, end)
        row[_WORDS + _NUM_PHRASES + 1] = block["is_code"]
        holder = page.elements[block["holder"]]
        if holder["kind"] & HEADING and not row[LINKS]:
            title_words = words if row[LENGTH] < _MAX_TITLE_LENGTH else 0
            # A lower heading without phrases, such as a teaser's title, does not end the section.
            if title_words or not section_phrases or holder["tag"] <= section_tag:
                section_phrases = title_words
                section_tag = holder["tag"]
            last_heading = index
        for offset, phrase in enumerate(_SECTION_PHRASES):
            row[_SECTION + offset] = section_phrases >> phrase & 1
        row[_RECORDS - 2] = section_tag
        row[_RECORDS - 1] = index - last_heading


@compiled_inner
def _has_price(page: ScannedPage, start: int, end: int) -> bool:
    for place in range(start, end - 1):
        if int(page.text[place]) << 8 | page.text[place + 1] in (0xC2A3, 0x82AC):  # £, and the end of €
            return True
    return find_byte(page.text, start, end, ord("$")) < end and page.text[end - 1] != ord("$")


@compiled
def _record_features(
    page: ScannedPage,
    features: Floats,
    sums: Floats,
    groups: npt.NDArray[np.intp],
    firsts: npt.NDArray[np.int32],
) -> None:
    """Fill in the features of the repeated elements, such as posts or product cards, around each block.

    Two of these records are described: the nearest one, and the one with the most siblings. ``groups`` lists
    the elements with several blocks, and ``firsts`` gives each the position of its first sibling of the same
    style.
    """
    # Sum over each set of sibling records, and number the records within their set.
    # The last row is for other elements.
    set_totals = np.zeros((len(groups) + 1, _NUM_RECORDS + 1), np.float32)
    set_of_element = np.full(len(sums), len(groups), np.int32)
    position_in_set = np.zeros(len(sums), np.float32)
    for index, element in enumerate(groups):
        total = set_totals[firsts[index]]
        set_of_element[element] = firsts[index]
        position_in_set[element] = total[_NUM_RECORDS]
        for column in range(_NUM_RECORDS + 1):
            total[column] += sums[element, column] if column < _NUM_RECORDS else 1
    # For each element, find the nearest enclosing record (column 0) and that with most siblings (column 1).
    records = np.zeros((len(sums), 2), np.int32)
    largest_set_mass = 0.0
    for element in range(1, len(sums)):
        parent = page.elements[element]["parent"]
        set_size = set_totals[set_of_element[element], _NUM_RECORDS]
        records[element, 0] = element if set_size > 1 else records[parent, 0]
        has_most = set_size > max(set_totals[set_of_element[records[parent, 1]], _NUM_RECORDS], 1)
        records[element, 1] = element if has_most else records[parent, 1]
        largest_set_mass = max(
            largest_set_mass, set_totals[set_of_element[element], MASS] if set_size > 2 else 0
        )
    for index in range(len(features)):
        features[index, _RECORDS + 14] = largest_set_mass / (sums[0, MASS] + 1)
        for choice in range(2):
            record = records[page.blocks[index]["element"], choice]
            if record > 0:
                record_set = set_of_element[record]
                column = _RECORDS + 7 * choice
                features[index, column] = set_totals[record_set, _NUM_RECORDS]
                features[index, column + 1] = position_in_set[record]
                features[index, column + 2] = set_totals[record_set, MASS] / (sums[0, MASS] + 1)
                features[index, column + 3] = set_totals[record_set, LENGTH] / sums[0, LENGTH]
                features[index, column + 4] = set_totals[record_set, LINKS] / set_totals[record_set, LENGTH]
                features[index, column + 5] = (
                    set_totals[record_set, LENGTH] / set_totals[record_set, _NUM_RECORDS]
                )
                features[index, column + 6] = features[index, LENGTH] / sums[record, LENGTH]
