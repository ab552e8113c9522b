"""Find the items that a text holds, by the rules that ``parts`` describes.

The result depends only on the index and the text. A part that is mostly a quotation, such as a licence above
a task, would match every document with that quotation. So a first pass may count how many documents cover
each word, and ``discount_shared_words`` then lowers the weight of what ``quotations`` takes for a quotation.
Any other copy of a part is found however often it occurs.
"""

import bisect
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np

from tokenmill.data.contamination.alignment import align, find_bands, list_hits
from tokenmill.data.contamination.index import ItemIndex
from tokenmill.data.contamination.lookup import look_up
from tokenmill.data.contamination.parts import (
    ANSWER,
    MIN_PAIR_SIZE,
    MIN_WHOLE_SCORE,
    PASSAGE,
    QUESTION,
    SEED_WORDS,
)
from tokenmill.data.contamination.quotations import MAX_DOCUMENTS_OF_OWN_TEXT, find_quotation
from tokenmill.data.contamination.words import CAPITAL, LETTER, NUMBER, OPERATOR, WordSpans, split_words
from tokenmill.data.words.chunks import Offsets, ngram_hashes

_MIN_COVERED_SIZE = 10
"""A long part of which less is covered, because the rest is a template, counts as a short one."""
_MIN_INSTRUCTION_WORDS = 5
_MAX_GAP_WORDS = 50
"""The largest distance between a question and its answer or passage."""
_MIN_SIZE_FOR_GAP = 6
_MAX_LABEL_WORDS = 3
"""A question below ``_MIN_SIZE_FOR_GAP`` may be only a label such as "Answer:" away from its answer."""
_MIN_SCORE_BESIDE_PASSAGE = 0.8
_OPERATORS = frozenset(map(ord, "+-*/%^=<>"))
"""The hash of a word of one character is its code point."""
_WORDS_PER_CHANGED_OPERATOR = 10
"""The solutions of sibling tasks, such as a sum and a product, may differ in little else."""
_WORDS_PER_EXCHANGED_WORD = 3
"""The puzzles of one generator differ in which of the same names or objects stands where."""
_QUOTATION_SHARE = 0.2
"""A quotation keeps at most this share of its part's weight."""


@dataclass(frozen=True)
class Match:
    """An item that a text holds."""

    item: int
    """The item's position in ``ItemIndex.items``."""
    score: float
    """The covered share of the weight of the item's best part, such as its question."""
    spans: tuple[tuple[int, int], ...]
    """The ascending ranges of characters in which the text holds parts of the item."""


@dataclass(frozen=True)
class _Copy:
    """A place where a text holds a part."""

    part: int
    item: int
    score: float
    positions: Offsets
    """For each word of the part, its position in the searched words, or -1 if it is not covered."""
    start: int
    end: int
    """The range of the text's words that the copy takes."""


def find_items(index: ItemIndex, text: str) -> list[Match]:
    """Return all items that a text holds, the best match first."""
    words = split_words(text)
    found = list(_find_copies(index, words))
    by_item: dict[int, list[list[_Copy]]] = {}
    for copies in _drop_lookalikes(index, found):
        by_item.setdefault(copies[0].item, []).append(copies)
    matches = []
    for item, groups in by_item.items():
        spans = {
            (int(words.spans[copy.start, 0]), int(words.spans[copy.end - 1, 1]))
            for copies in groups
            for copy in copies
        }
        matches.append(Match(item, max(copies[0].score for copies in groups), tuple(sorted(spans))))
    return sorted(matches, key=lambda match: (-match.score, match.spans[0], match.item))


def count_covered_words(index: ItemIndex, text: str, counts: Counter[int]) -> None:
    """Add 1 to ``counts`` for each word of ``index.words`` that a text covers in a match.

    A whole copy of a question is left out, since it matches under any weights.
    """
    covered: set[int] = set()
    for copy, *_ in _find_copies(index, split_words(text)):
        if copy.score < 1 or index.parts["role"][copy.part] != QUESTION:
            covered.update((index.parts["start"][copy.part] + np.flatnonzero(copy.positions >= 0)).tolist())
    counts.update(covered)


def discount_shared_words(index: ItemIndex, counts: Mapping[int, int]) -> ItemIndex:
    """Return an index with less weight for the quotations that many documents hold.

    ``counts`` is the sum of ``count_covered_words`` over all documents.
    """
    shared = [word for word, count in counts.items() if count > MAX_DOCUMENTS_OF_OWN_TEXT]
    if not shared:
        return index
    texts = index.read_texts()
    parts = index.parts.copy()
    weights = index.weights.copy()
    for number in np.unique(np.searchsorted(parts["end"], shared, "right")):
        if not texts[number] or not parts["suffices"][number]:
            continue
        start, end = parts["start"][number], parts["end"][number]
        own_weights = weights[start:end]
        own_counts = np.array([counts.get(word, 0) for word in range(start, end)])
        is_quoted = find_quotation(texts[number], own_counts, own_weights, texts)
        if is_quoted.all():
            # An answer that is nothing but a licence counts only near its question.
            parts["suffices"][number] &= parts["role"][number] == QUESTION
        elif is_quoted.any():
            max_weight = own_weights[~is_quoted].sum() * _QUOTATION_SHARE / (1 - _QUOTATION_SHARE)
            own_weights[is_quoted] *= min(1, max_weight / own_weights[is_quoted].sum())
    return replace(index, parts=parts, weights=weights)


def _find_copies(index: ItemIndex, words: WordSpans) -> Iterator[list[_Copy]]:
    """Yield each copy of a part that makes a match, followed by the copies of other parts near it."""
    starts, rows = look_up(ngram_hashes(words.hashes, SEED_WORDS), index.seeds, index.sieve)
    if not len(starts):
        return
    hits = list_hits(starts, rows, index.seed_starts, index.places)
    hits.sort()
    bands = find_bands(hits, index.parts, index.words, index.weights, words.hashes, words.kinds)
    for number, low, high in bands.tolist():
        copy = _align_part(index, number, words, range(len(words.hashes)), (low, high))
        part = index.parts[number]
        if part["min_score"] >= MIN_WHOLE_SCORE and not _is_whole(copy, words):
            continue
        if copy.score - _weigh_changes_of_meaning(index, copy, words) < part["min_score"]:
            continue
        covered_size = part["size"] * np.count_nonzero(copy.positions >= 0) / len(copy.positions)
        if part["suffices"] and covered_size >= _MIN_COVERED_SIZE:
            yield [copy]
        elif covered_size >= _MIN_COVERED_SIZE or copy.score >= MIN_WHOLE_SCORE:
            neighbours = list(_find_neighbours(index, words, copy, covered_size))
            if neighbours:
                yield [copy, *neighbours]


def _is_whole(copy: _Copy, words: WordSpans) -> bool:
    """Return whether a copy changes no word and inserts no number, as other items of a template do."""
    if copy.score == 1:
        return True
    covered = np.flatnonzero(copy.positions >= 0)
    missing_at_ends = (covered[0], len(copy.positions) - 1 - covered[-1])
    if len(covered) + sum(missing_at_ends) < len(copy.positions):
        return False
    if any(0 < missing < _MIN_INSTRUCTION_WORDS for missing in missing_at_ends):
        return False
    inserted = set(range(copy.start, copy.end)).difference(copy.positions.tolist())
    return not any(words.kinds[position] in (NUMBER, OPERATOR) for position in inserted)


def _weigh_changes_of_meaning(index: ItemIndex, copy: _Copy, words: WordSpans) -> float:
    """Return the share of a part by which a copy's formulas, or the roles of its words, differ.

    Numbers and operators weigh little, so ``x + y + z = 6`` in place of ``xyz = 2`` hardly lowers the score.
    Here each additional word of such a replacement counts in full. In an answer, an operator counts as
    several words if the copy replaces it with another, or omits it here and has it elsewhere. Other
    insertions and omissions add nothing, since markup and notation cause them.

    A word counts as several if the copy has another word of the same part in its place. So "Bob is behind
    Ann" is further from "Ann is behind Bob" than "Eve is behind Tom" is.
    """
    if copy.score == 1:
        return 0
    part = index.parts[copy.part]
    own_words = index.words[part["start"] : part["end"]]
    covered = np.flatnonzero(copy.positions >= 0)
    positions = copy.positions[covered]
    # Without spaces around it, a minus sign may be read as a hyphen.
    kept_operators = _OPERATORS.intersection(own_words[covered].tolist()) - {ord("-")}
    num_words = 0
    for gap in np.flatnonzero(np.diff(covered) > 1):
        missing = own_words[covered[gap] + 1 : covered[gap + 1]].tolist()
        replacement = slice(positions[gap] + 1, positions[gap + 1])
        kinds = words.kinds[replacement].tolist()
        if NUMBER in kinds or OPERATOR in kinds:
            num_words += max(0, len(kinds) - len(missing))
        if len(kinds) == len(missing):
            is_own = np.isin(words.hashes[replacement], own_words)
            num_exchanged = int(np.count_nonzero(is_own & np.isin(kinds, (LETTER, CAPITAL))))
            num_words += _WORDS_PER_EXCHANGED_WORD * num_exchanged
        old_operators = _OPERATORS.intersection(missing)
        new_operators = _OPERATORS.intersection(words.hashes[replacement].tolist())
        is_changed = old_operators and (new_operators or old_operators & kept_operators)
        if part["role"] == ANSWER and is_changed:
            num_words += _WORDS_PER_CHANGED_OPERATOR
    return num_words / len(own_words)


def _find_neighbours(index: ItemIndex, words: WordSpans, copy: _Copy, covered_size: float) -> Iterator[_Copy]:
    """Yield the copies of answers near a copy of their question, or of the question near another part."""
    role = index.parts["role"][copy.part]
    for number in _list_parts(index, copy.item):
        other = index.parts[number]
        is_counterpart = other["role"] == (ANSWER if role == QUESTION else QUESTION)
        if not is_counterpart or covered_size + other["size"] < MIN_PAIR_SIZE:
            continue
        length = int(other["end"] - other["start"])
        question_size = covered_size if role == QUESTION else other["size"]
        is_loose = role == PASSAGE or question_size >= _MIN_SIZE_FOR_GAP
        reach = length + (_MAX_GAP_WORDS + length // 4 if is_loose else _MAX_LABEL_WORDS)
        before = range(max(0, copy.start - reach), copy.start)
        after = range(copy.end, copy.end + reach)
        expected = after if role == QUESTION else before
        min_score = min(other["min_score"], _MIN_SCORE_BESIDE_PASSAGE if role == PASSAGE else 1)
        windows = (after, before) if is_loose else (expected,)
        for window in windows:
            neighbour = _align_part(index, number, words, window, (-(length // 4), reach - length * 3 // 4))
            if neighbour.score >= min_score:
                yield neighbour
                break


def _list_parts(index: ItemIndex, item: int) -> range:
    items = index.parts["item"]
    return range(bisect.bisect_left(items, item), bisect.bisect_right(items, item))


def _align_part(
    index: ItemIndex, number: int, words: WordSpans, window: range, band: tuple[int, int]
) -> _Copy:
    """Return the best copy of a part in a window of the text's words, between two of its diagonals."""
    part = index.parts[number]
    own = slice(part["start"], part["end"])
    text = slice(window.start, window.stop)
    score, positions = align(
        index.words[own], index.weights[own], words.hashes[text], words.kinds[text], *band
    )
    covered = positions[positions >= 0]
    if not len(covered):
        return _Copy(number, int(part["item"]), 0.0, positions, 0, 0)
    start = window.start + int(covered[0])
    return _Copy(number, int(part["item"]), score, positions, start, window.start + int(covered[-1]) + 1)


def _drop_lookalikes(index: ItemIndex, found: list[list[_Copy]]) -> list[list[_Copy]]:
    """Leave out each match whose place in the text belongs to another item of the same evaluation set.

    A place belongs to the item with the higher score, so that items which differ in a number are distinct.
    If several items have the same answer, it belongs to those whose question the text holds too.
    """
    firsts = [copies[0] for copies in found]
    if len({copy.item for copy in firsts}) < 2:
        return found
    roles = index.parts["role"]
    asked = {copy.item for copies in found for copy in copies if roles[copy.part] == QUESTION}
    starts = np.array([copy.start for copy in firsts])
    ends = np.array([copy.end for copy in firsts])
    kept = []
    for copy, copies in zip(firsts, found, strict=True):
        if copy.score == 1 and copy.item in asked:
            kept.append(copies)
            continue
        overlaps = np.minimum(ends, copy.end) - np.maximum(starts, copy.start)
        rivals = (firsts[other] for other in np.flatnonzero(2 * overlaps > copy.end - copy.start))
        is_beaten = any(
            rival.item != copy.item
            and index.items[rival.item].task == index.items[copy.item].task
            and (rival.score, rival.item in asked) > (copy.score, copy.item in asked)
            for rival in rivals
        )
        if not is_beaten:
            kept.append(copies)
    return kept
