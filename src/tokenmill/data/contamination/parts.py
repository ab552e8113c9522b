"""Divide items into parts, weigh their words, and decide what a document must hold of each part.

A *part* is one text of an item, such as its question or an answer. Its *score* in a document is the share of
its words' weight that the document covers, in the same order. A part's *size* is its length in ordinary
words.

    part              is a match
    long question     alone
    short question    whole, with an answer nearby
    long answer       alone
    short answer      with its question nearby, if that question is too short or too common to be searched for
    passage           with its question nearby

A word weighs less the more items share the text around it, so an instruction counts for little. Items fill a
*template* if many of them differ only in names and numbers. There these count for much, and a copy must be
whole. Items are *variations* if they share most of their text but differ in other words too. Each is still
itself with other names and numbers. The thresholds are measured by ``tools/compare/contamination.py``.
"""

import itertools
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from tokenmill.data.contamination import words as word_kinds
from tokenmill.data.contamination.items import SearchedItem, list_forms, undo_prompt
from tokenmill.data.contamination.words import Kinds, split_words
from tokenmill.data.words.chunks import Offsets, ngram_hashes
from tokenmill.data.words.hashes import Hashes

Floats = npt.NDArray[np.float64]
Flags = npt.NDArray[np.bool_]

QUESTION, ANSWER, PASSAGE, OTHER = range(4)
SEED_WORDS = 4
"""A part is compared with a document only where they have this many words in a row in common."""
MIN_PAIR_SIZE = 5
"""A question and an answer that are shorter than this together also meet by chance."""
MIN_WHOLE_SCORE = 0.96
"""A part that needs this score must be whole: a copy may only lack a shared instruction, or insert words."""
MAX_ITEMS_OF_OWN_TEXT = 6
"""Text that more items share is not an item's own."""
PART = np.dtype(
    [
        ("item", "<i8"),
        ("role", "<i8"),
        ("start", "<i8"),  # of its words among those of all parts
        ("end", "<i8"),
        ("size", "<f8"),
        ("min_score", "<f8"),
        ("min_seeds", "<i8"),  # the index sets it
        ("is_searched", "?"),  # if not, it is only looked for near another part
        ("suffices", "?"),  # whether it is a match without another part
    ],
    align=True,
)

_MIN_LONG_QUESTION_SIZE = 12
_MIN_LONG_ANSWER_SIZE = 16
_MIN_EDITABLE_SIZE = 22
"""A shorter part is another problem if it has one other word, name or number."""
_MIN_EDITABLE_CODE_SIZE = 28
"""The same for an answer with code or formulas, since short solutions of different problems are alike."""
_MIN_PROSE_SCORE = 0.77
_MIN_OWN_PROSE_SIZE = 24
"""A question with this much prose of its own is recognised even if a clause is missing."""
_MIN_CLOSE_SCORE = 0.89
"""The score of a part that other problems resemble: an answer, a formula, or a variation of other items."""
_MIN_OPERATOR_SHARE = 0.03
"""A part with this share of operators among its words has formulas or code."""
_MAX_OPERATOR_SHARE = 2 / 3
"""An answer or other text with more operators must be whole, since a grid of them resembles a ruled line."""
_MAX_SHARE_OF_VARIATIONS = 0.1
"""Text that a larger share of an evaluation set has is an instruction."""
_MAX_LOSS_BY_RENAMING = 0.9
"""Other names and numbers cost at most this share of the score that a copy may lose."""
_MIN_WORDING_SHARE = 0.5
"""A question with a smaller share of other words is identified by its names and numbers."""
_SHARED_WORDS = 5
"""Items share a word if they share an n-gram of this length around it."""
_ALLOWED_COUNT = 10**6
"""Text of the allowlist weighs as if this many items shared it."""
_SIZE_BY_KIND = {
    word_kinds.NUMBER: 0.7,
    word_kinds.OPERATOR: 0.4,
    word_kinds.IDEOGRAPH: 0.6,
    word_kinds.SYLLABLE: 0.33,
}
_WEIGHT_BY_KIND = {word_kinds.CAPITAL: 0.4, word_kinds.NUMBER: 0.3, word_kinds.OPERATOR: 0.5}
"""Names and numbers are what a copy changes first, and operators are what another notation changes."""


@dataclass(frozen=True, kw_only=True)
class Parts:
    """The parts of all items, in the order of the items."""

    table: npt.NDArray[np.void]
    """One row of type ``PART`` for each part."""
    words: Hashes
    """The words of all parts, one part after the other."""
    weights: Floats
    """The weight of each word."""
    survives_renaming: Flags
    """Whether each word stays in a copy with other names and numbers. Only long questions have any."""
    texts: list[str]
    """The text of each part."""


def build_parts(items: Sequence[SearchedItem], *, max_items: int, allowed: Sequence[str]) -> Parts:
    """Return the parts of items.

    Args:
        items: the items of all evaluation sets.
        max_items: a question or answer that more items have is not searched for; 0: no limit.
        allowed: texts that documents may hold.
    """
    items = [undo_prompt(item) for item in items]
    table, words, kinds, texts = _split_items(items)
    part_of_word = np.repeat(np.arange(len(table)), table["end"] - table["start"])

    def sum_by_part(values: Floats) -> Floats:
        return np.bincount(part_of_word, values, len(table)).astype(np.float64)

    # Count the items that share each word, with names and numbers and without. Copies of a text count once.
    first_items: dict[str, int] = {}
    owners = np.array(list(map(first_items.setdefault, texts, table["item"].tolist())), np.int64)
    is_slot = (kinds == word_kinds.NUMBER) | (kinds == word_kinds.CAPITAL)
    exact_counts = _count_sharing_items(words, part_of_word, owners)
    wording = np.where(is_slot, np.uint64(1), words)
    counts = _count_sharing_items(wording, part_of_word, owners)
    is_allowed = _find_allowed_words(words, allowed)
    counts[is_allowed] = exact_counts[is_allowed] = _ALLOWED_COUNT

    # A part has at least as many words as its spaces separate, even if they are all numbers.
    sizes = _look_up_kinds(_SIZE_BY_KIND, kinds)
    num_spaced_words = np.array([len(text.split()) for text in texts])
    sizes *= np.maximum(1, num_spaced_words / np.maximum(sum_by_part(sizes), 0.1))[part_of_word]
    table["size"] = sum_by_part(sizes * ~is_allowed).round(6)

    def measure_without(is_shared: Flags) -> Floats:
        """Return the size of each part without its shared words. Stock phrases may be half of any text."""
        own_sizes: Floats = np.minimum(table["size"], 2 * sum_by_part(sizes * ~is_shared))
        return own_sizes

    # A part is still the same after edits if it is long without its instruction, and fills no template.
    num_operators = sum_by_part((kinds == word_kinds.OPERATOR).astype(np.float64))
    has_formulas = num_operators >= _MIN_OPERATOR_SHARE * (table["end"] - table["start"])
    is_answer = table["role"] == ANSWER
    set_sizes = Counter(item.task for item in items)
    max_variations = np.array([_MAX_SHARE_OF_VARIATIONS * set_sizes[item.task] for item in items])
    is_instruction = counts > np.maximum(MAX_ITEMS_OF_OWN_TEXT, max_variations[table["item"]])[part_of_word]
    min_sizes = np.where(is_answer & has_formulas, _MIN_EDITABLE_CODE_SIZE, _MIN_EDITABLE_SIZE)
    is_editable = measure_without(is_instruction | is_allowed) >= min_sizes
    is_question = table["role"] == QUESTION
    is_editable &= is_question | (num_operators <= _MAX_OPERATOR_SHARE * (table["end"] - table["start"]))
    is_editable &= _count_equal_parts(table, wording, owners) <= MAX_ITEMS_OF_OWN_TEXT

    has_little_own_text = measure_without(counts > MAX_ITEMS_OF_OWN_TEXT) < _MIN_OWN_PROSE_SIZE
    is_close = is_answer | has_formulas | has_little_own_text
    is_short = table["size"] < _MIN_LONG_QUESTION_SIZE
    table["min_score"] = np.select(
        [is_short, ~is_editable, is_close], [1, MIN_WHOLE_SCORE, _MIN_CLOSE_SCORE], _MIN_PROSE_SCORE
    )
    weights = np.where(
        is_editable[part_of_word],
        _look_up_kinds(_WEIGHT_BY_KIND, kinds) / counts,
        1 / np.where(is_slot, exact_counts, counts),
    )

    # Lighten the names and numbers of a question that has so many that it would be missed with other ones.
    is_renamable = is_editable & is_question
    is_renamable &= sum_by_part(sizes * ~is_slot) >= _MIN_WORDING_SHARE * table["size"]
    max_share = _MAX_LOSS_BY_RENAMING * (1 - table["min_score"])
    max_slot_weights = sum_by_part(weights * ~is_slot) * max_share / (1 - max_share)
    slot_weights = sum_by_part(weights * is_slot)
    is_heavy = is_renamable & (slot_weights > max_slot_weights)
    factors = np.divide(max_slot_weights, slot_weights, out=np.ones(len(table)), where=is_heavy)
    weights[is_slot] *= factors[part_of_word[is_slot]]
    survives_renaming = is_renamable[part_of_word] & ~is_slot

    _choose_searched_parts(table, _find_common_parts(items, table, texts, max_items))
    return Parts(table=table, words=words, weights=weights, survives_renaming=survives_renaming, texts=texts)


def list_unfindable(table: npt.NDArray[np.void], num_items: int) -> list[int]:
    """Return the positions of the items of which no part is searched for."""
    return sorted(set(range(num_items)).difference(table["item"][table["is_searched"]].tolist()))


def _split_items(items: Sequence[SearchedItem]) -> tuple[npt.NDArray[np.void], Hashes, Kinds, list[str]]:
    """Return the table of parts with their places, all their words and kinds of words, and their texts."""
    rows = []
    texts = []
    for number, item in enumerate(items):
        questions, answers = list_forms(item)
        roles = {QUESTION: questions, ANSWER: answers, PASSAGE: [item.passage], OTHER: list(item.others)}
        for role, role_texts in roles.items():
            for text in filter(None, dict.fromkeys(role_texts)):
                rows.append((number, role))
                texts.append(text)

    # One call for all texts is several times faster than one for each.
    words = split_words("\n".join(texts))
    bounds = np.searchsorted(words.spans[:, 0], np.cumsum([0, *(len(text) + 1 for text in texts)]))
    has_words = np.diff(bounds) > 0
    table = np.zeros(np.count_nonzero(has_words), PART)
    table["item"], table["role"] = np.array(rows, np.int64).reshape(-1, 2)[has_words].T
    table["start"] = bounds[:-1][has_words]
    table["end"] = bounds[1:][has_words]
    return table, words.hashes, words.kinds, list(itertools.compress(texts, has_words))


def list_ngrams(words: Hashes, part_of_word: Offsets, ngram_words: int) -> tuple[Offsets, Hashes]:
    """Return the first word and the hash of each n-gram that lies within one part."""
    hashes = ngram_hashes(words, ngram_words)
    starts = np.flatnonzero(part_of_word[: len(hashes)] == part_of_word[ngram_words - 1 :])
    return starts, hashes[starts]


def _count_sharing_items(words: Hashes, part_of_word: Offsets, owners: Offsets) -> Offsets:
    """Return for each word the largest number of items that share one of the n-grams around it."""
    starts, hashes = list_ngrams(words, part_of_word, _SHARED_WORDS)
    _, ngrams = np.unique(hashes, return_inverse=True)
    num_owners = int(owners.max(initial=0)) + 1
    pairs = np.sort(ngrams * num_owners + owners[part_of_word[starts]])
    distinct_pairs = pairs[np.diff(pairs, prepend=-1) != 0]
    ngram_counts = np.bincount(distinct_pairs // num_owners)[ngrams]
    counts = np.ones(len(words), np.int64)
    for offset in range(_SHARED_WORDS):
        counts[starts + offset] = np.maximum(counts[starts + offset], ngram_counts)
    return counts


def _count_equal_parts(table: npt.NDArray[np.void], words: Hashes, owners: Offsets) -> Offsets:
    """Return for each part the number of items that have a part with the same words."""
    keys = [words[start:end].tobytes() for start, end in table[["start", "end"]].tolist()]
    counts = Counter(key for key, _ in set(zip(keys, owners.tolist(), strict=True)))
    return np.array([counts[key] for key in keys], np.int64)


def _find_allowed_words(words: Hashes, allowed: Sequence[str]) -> Flags:
    """Return for each word whether it is in an n-gram of an allowed text."""
    is_allowed = np.zeros(len(words), np.bool_)
    if allowed:
        known = np.concatenate([ngram_hashes(split_words(text).hashes, _SHARED_WORDS) for text in allowed])
        starts = np.flatnonzero(np.isin(ngram_hashes(words, _SHARED_WORDS), known))
        is_allowed[starts[:, None] + np.arange(_SHARED_WORDS)] = True
    return is_allowed


def _look_up_kinds(values: dict[int, float], kinds: Kinds) -> Floats:
    """Return the value of each word's kind, or 1 for a kind that has none."""
    return np.array([values.get(kind, 1.0) for kind in range(word_kinds.SYLLABLE + 1)])[kinds]


def _find_common_parts(
    items: Sequence[SearchedItem], table: npt.NDArray[np.void], texts: list[str], max_items: int
) -> Flags:
    """Return for each part whether its text is too common to identify an item.

    It is if more than ``max_items`` different items have it, or if it is a question about several passages.
    """
    contents = [(item.question, item.answers, item.passage) for item in items]
    distinct = {(text, contents[item]) for text, item in zip(texts, table["item"].tolist(), strict=True)}
    counts = Counter(text for text, _ in distinct)
    num_passages = Counter(
        question for question, _ in {(item.question, item.passage) for item in items if item.passage}
    )
    return np.array([0 < max_items < counts[text] or num_passages[text] > 1 for text in texts], np.bool_)


def _choose_searched_parts(table: npt.NDArray[np.void], is_common: Flags) -> None:
    """Set ``suffices`` and ``is_searched``, by the rules in this module's docstring."""

    def find_largest_in_item(values: Floats) -> Floats:
        largest = np.zeros(table["item"].max(initial=0) + 1)
        np.maximum.at(largest, table["item"], values)
        by_part: Floats = largest[table["item"]]
        return by_part

    size = table["size"]
    is_question = table["role"] == QUESTION
    is_answer = table["role"] == ANSWER
    is_passage = table["role"] == PASSAGE
    has_seeds = table["end"] - table["start"] >= SEED_WORDS
    is_distinct = has_seeds & ~is_common & (size > 0)
    is_long = size >= np.where(is_question, _MIN_LONG_QUESTION_SIZE, _MIN_LONG_ANSWER_SIZE)
    table["suffices"] = is_distinct & is_long & ~is_passage

    answer_size = find_largest_in_item(size * is_answer)
    question_size = find_largest_in_item(size * is_question)
    needs_answer = is_question & is_distinct & (answer_size > 0) & (size + answer_size >= MIN_PAIR_SIZE)
    has_searched_question = find_largest_in_item(size * (is_question & is_distinct)) > 0
    needs_question = (is_passage & has_seeds) | (is_answer & is_distinct & ~has_searched_question)
    needs_question &= (question_size > 0) & (size + question_size >= MIN_PAIR_SIZE)
    table["is_searched"] = table["suffices"] | needs_answer | needs_question
