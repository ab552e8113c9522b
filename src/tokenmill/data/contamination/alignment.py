"""Kernels that compare the parts of items with the words of a document.

    part       tom   has   12   red         apples
    document   ann   has   30   red   ripe  apples         covered: has, red, apples; inserted: ripe

A changed or missing word loses its weight, and an inserted word costs a fraction of a weight. The best such
alignment is found as by Smith and Waterman 1981, within a band of diagonals. A word's *diagonal* is its
position in the document minus its position in the part, so an unedited copy lies on one diagonal.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled
from tokenmill.data.contamination.parts import Floats
from tokenmill.data.contamination.words import NUMBER, OPERATOR, Kinds
from tokenmill.data.words.chunks import Offsets
from tokenmill.data.words.hashes import Hashes

_INSERTION_COST = 0.3
_MAX_DRIFT = 100
_MAX_BAND = 2000
"""These limits on the diagonals keep the work for a very long part proportional to its length."""
_DIAGONAL_BIAS = 1 << 31
_DIAGONAL_MASK = (1 << 32) - 1
_SKIP, _PAIR, _INSERT = range(3)


@compiled
def list_hits(starts: Offsets, rows: Offsets, seed_starts: Offsets, places: Offsets) -> Offsets:
    """Return part · 2³² + biased diagonal for each place of the seeds ``rows``, found at ``starts``."""
    count = 0
    for row in rows:
        count += seed_starts[row + 1] - seed_starts[row]
    hits = np.empty(count, np.int64)
    count = 0
    for index in range(len(rows)):
        for place in places[seed_starts[rows[index]] : seed_starts[rows[index] + 1]]:
            position = place & _DIAGONAL_MASK
            hits[count] = place - position + _DIAGONAL_BIAS + starts[index] - position
            count += 1
    return hits


@compiled
def find_bands(
    hits: Offsets, parts: npt.NDArray[np.void], words: Hashes, weights: Floats, text: Hashes, kinds: Kinds
) -> Offsets:
    """Return the part and the first and last diagonal of each place where a part reaches its ``min_score``.

    ``hits`` is the sorted result of ``list_hits``. ``text`` and ``kinds`` describe the document's words.
    """
    bands = np.empty((len(hits), 3), np.int64)
    count = 0
    end = 0
    while end < len(hits):
        first = end
        part = parts[hits[first] >> 32]
        length = part["end"] - part["start"]
        drift = 0 if part["min_score"] == 1 else min(4 + length // 4, _MAX_DRIFT)
        limit = hits[first] + min(length, _MAX_BAND)
        end += 1
        while end < len(hits) and hits[end] <= min(hits[end - 1] + drift, limit):
            end += 1
        if end - first < part["min_seeds"]:
            continue
        low = (hits[first] & _DIAGONAL_MASK) - _DIAGONAL_BIAS - drift
        high = (hits[end - 1] & _DIAGONAL_MASK) - _DIAGONAL_BIAS + drift
        own = slice(part["start"], part["end"])
        if align(words[own], weights[own], text, kinds, low, high)[0] >= part["min_score"]:
            bands[count, 0] = hits[first] >> 32
            bands[count, 1] = low
            bands[count, 2] = high
            count += 1
    return bands[:count]


@compiled
def align(
    words: Hashes, weights: Floats, text: Hashes, kinds: Kinds, low: int, high: int
) -> tuple[float, Offsets]:
    """Align a part with a text between two diagonals.

    Returns:
        The score, which is exactly 1 for an unedited copy, and the position in ``text`` of each of the part's
        ``words``, or -1 for a word that is not covered.
    """
    width = high - low + 1
    moves = np.empty((len(words), width), np.uint8)
    gains = np.zeros(width + 1)  # the best gain on each diagonal, after the words so far
    total = 0.0
    for word in range(len(words)):
        weight = weights[word]
        next_weight = weights[min(word + 1, len(words) - 1)]
        total += weight
        for column in range(width):
            pos = word + low + column
            is_inside = 0 <= pos < len(text)
            gain = gains[column] + (weight if is_inside and text[pos] == words[word] else 0.0)
            move = _PAIR
            if gains[column + 1] > gain:
                gain = gains[column + 1]
                move = _SKIP
            # Beside the number of a template, another number changes the item, and another word does not.
            is_formula = is_inside and NUMBER <= kinds[pos] <= OPERATOR
            cost = _INSERTION_COST * (max(weight, next_weight) if is_formula else min(weight, next_weight))
            if column and gains[column - 1] - cost > gain:
                gain = gains[column - 1] - cost
                move = _INSERT
            gains[column] = gain
            moves[word, column] = move

    # Follow the moves back from the best end.
    column = int(np.argmax(gains[:width]))
    score = gains[column] / total
    positions = np.full(len(words), -1, np.int64)
    word = len(words) - 1
    while word >= 0:
        move = moves[word, column]
        pos = word + low + column
        if move == _PAIR and 0 <= pos < len(text) and text[pos] == words[word]:
            positions[word] = pos
        if move == _INSERT:
            column -= 1
        else:
            column += 1 if move == _SKIP else 0
            word -= 1
    return score, positions
