"""Decide from the models' scores which blocks of a page the ``fast`` extractor keeps.

A score is the log odds that a block is main text. In general a block with a positive score is kept. The rules
here adjust that for forum threads, listings, lists after a colon, code, formulas and hidden text.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inline, compiled_inner
from tokenmill.data.extraction.fast.context import to_chances
from tokenmill.data.extraction.fast.features import (
    COLON,
    ENDING,
    LEGAL_WORDS,
    LENGTH,
    LINKS,
    MASS,
    Floats,
)
from tokenmill.data.extraction.fast.markup import UNSEEN
from tokenmill.data.extraction.fast.names import group_bits, tag_number
from tokenmill.data.extraction.fast.scan import ScannedPage

Flags = npt.NDArray[np.bool_]
_LI = tag_number("li")
_PANEL, _THREAD, _ARTICLE = map(group_bits, ("panel", "thread_page", "article_page"))
# A block with a negative score may be kept if it is above _MIN_SCORE and within _BELOW_BEST of the best.
_MIN_SCORE = -2.5
_BELOW_BEST = 1.5
_MIN_LINK_SCORE = 1.0
"""Score that a block needs if it is only a link, which is of little use as text."""
_MIN_LEAD = 50
"""Shortest sentence that leads to a list, in characters. Titles like "Related stories:" are shorter."""
_MIN_VISIBLE_SHARE = 0.25
"""Hidden blocks are dropped only if at least this share of the main text is visible.

Otherwise a script probably shows them, or they are meant for browsers without scripts.
"""
_NEAR = 2
"""Code and formulas are kept if one of this many blocks before them is kept."""
# If the expected text's mean probability is below _CERTAIN, the threshold falls with the slope _SLACK.
_CERTAIN = 0.6
_SLACK = 4.0
_MIN_THREAD_SCORE = -0.5
_MIN_LISTING = 100
"""Minimum characters of a listing. Less is probably the menu of a page without text."""


@compiled
def choose_blocks(page: ScannedPage, scores: Floats, features: Floats) -> Flags:
    """Return a mask of the blocks that the extractor keeps."""
    is_kept = choose_by_score(scores, features)
    if page.types & _THREAD:  # a lost answer harms more than a kept signature
        for index in range(len(scores)):
            is_kept[index] |= scores[index] > _MIN_THREAD_SCORE
    if page.types & _ARTICLE == 0:  # in a listing, links are the text
        _keep_listed(scores, to_chances(scores), features, is_kept)
    follow_colons(page, is_kept, features)
    _keep_code_and_formulas(page, is_kept)
    # Drop the hidden blocks, unless too little of the main text is visible.
    visible_length = 0
    kept_length = 0
    for index in range(len(scores)):
        if is_kept[index]:
            kept_length += int(features[index, LENGTH])
            visible_length += 0 if _is_unseen(page, index) else int(features[index, LENGTH])
    if kept_length > visible_length >= _MIN_VISIBLE_SHARE * kept_length:
        for index in range(len(scores)):
            is_kept[index] = is_kept[index] and not _is_unseen(page, index)
    return is_kept


@compiled_inner
def _keep_listed(scores: Floats, chances: Floats, features: Floats, is_kept: Flags) -> None:
    """Keep more blocks when the models are unsure of a page, by lowering the score threshold.

    The threshold that maximises F1 behaves in this way (Lipton et al. 2014, arXiv:1402.1892).
    """
    # Integer sums are the same on every machine.
    total_expected = 0
    weighted_chances = 0
    for index in range(len(scores)):
        expected_length = int(chances[index] * features[index, LENGTH])
        total_expected += expected_length
        weighted_chances += int(np.float64(chances[index]) * expected_length)
    threshold = _SLACK * min(weighted_chances / max(total_expected, 1) - _CERTAIN, 0.0)
    kept_length = 0.0
    for index in range(len(scores)):
        if is_kept[index] or scores[index] > threshold:
            kept_length += features[index, LENGTH]
    if kept_length >= _MIN_LISTING:
        for index in range(len(scores)):
            is_kept[index] |= scores[index] > threshold


@compiled_inner
def _keep_code_and_formulas(page: ScannedPage, is_kept: Flags) -> None:
    """Keep a whole run of code or formula blocks if any part of it, or the text before it, is kept."""
    start = 0
    while start < len(is_kept):
        end = start
        while end < len(is_kept) and _is_code_or_formula(page, end):
            end += 1
        has_kept = False
        for index in range(max(start - _NEAR, 0), end):
            has_kept |= is_kept[index]
        for index in range(start, end):
            is_kept[index] = has_kept
        start = end + 1


@compiled_inline
def _is_code_or_formula(page: ScannedPage, index: int) -> bool:
    block = page.blocks[index]
    first = page.text[block["start"]]
    last = page.text[block["end"] - 1]
    return bool(block["is_code"] > 0 or first == last == ord("$") or first == ord("\\"))


@compiled_inner
def _is_unseen(page: ScannedPage, index: int) -> bool:
    """Return whether a block is hidden, other than in a tab or a spoiler that a reader opens."""
    element = page.blocks[index]["element"]
    while page.elements[element]["num_unseen"]:
        groups = page.elements[element]["groups"]
        parent = page.elements[element]["parent"]
        if groups & UNSEEN and not (groups | page.elements[parent]["groups"]) & _PANEL:
            return True
        element = parent
    return False


@compiled
def choose_by_score(scores: Floats, features: Floats) -> Flags:
    """Return a mask of the blocks with positive scores, plus the page's best paragraphs.

    So an unfamiliar page without any confident paragraph still keeps its best ones. A page of short lines
    keeps its best lines.
    """
    ranks = np.zeros(len(scores), np.int64)  # 1: text; 2: a paragraph
    best_rank = 1
    for index in range(len(scores)):
        row = features[index]
        if 2 * row[LINKS] < row[LENGTH] and row[LEGAL_WORDS] == 0:
            ranks[index] = 2 if row[MASS] > 0 else 1
            best_rank = max(best_rank, ranks[index])
    threshold = np.float32(_MIN_SCORE)
    for index in range(len(scores)):
        if ranks[index] == best_rank:
            threshold = max(threshold, scores[index] - np.float32(_BELOW_BEST))
    is_kept = np.empty(len(scores), np.bool_)
    for index in range(len(scores)):
        is_link = features[index, LINKS] >= features[index, LENGTH]
        is_sure = scores[index] > (_MIN_LINK_SCORE if is_link else 0.0)
        is_kept[index] = is_sure or (ranks[index] == best_rank and scores[index] > threshold)
    return is_kept


@compiled
def follow_colons(page: ScannedPage, is_kept: Flags, features: Floats) -> Flags:
    """Keep a list that a kept sentence introduces with a colon, and drop a title without content.

    ``is_kept`` is changed in place and returned.
    """
    was_kept = is_kept.copy()
    for lead in range(len(is_kept) - 1):
        if not was_kept[lead] or features[lead, ENDING] != COLON:
            continue
        end = lead + 1
        holder = page.blocks[lead]["holder"]
        next_list = _list_of(page, end)
        if features[lead, LENGTH] < _MIN_LEAD:
            # A short text with a colon is a title. Unless it is code, it stays only if the next block does.
            is_kept[lead] = is_kept[end] or page.blocks[lead]["is_code"] != 0
        elif next_list > holder and page.elements[next_list]["parent"] == page.elements[holder]["parent"]:
            # The next block starts a list that is a sibling of the sentence's element: keep the whole list.
            while end < len(is_kept) and _list_of(page, end) == next_list:
                end += 1
            is_kept[lead:end] = True
    return is_kept


@compiled_inner
def _list_of(page: ScannedPage, index: int) -> int:
    """Return the list of which a block is an item, or -1."""
    item = page.blocks[index]["holder"]
    if page.elements[item]["tag"] != _LI:  # items often hold a paragraph
        item = page.elements[item]["parent"]
    return int(page.elements[item]["parent"]) if page.elements[item]["tag"] == _LI else -1
