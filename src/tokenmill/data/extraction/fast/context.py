"""Context features for the later models, computed from the first scores of all blocks.

Teasers are boilerplate next to an article, but are the text of a page that has nothing better. A short answer
belongs to a thread if the long ones of its class do. A block's *chance* is its probability of being main
text, and the *expected text* is the sum of the lengths weighted by the chances.

Stacked learning: Cohen & Carvalho 2005, IJCAI.
"""

import numpy as np

from tokenmill.base.jit import compiled, compiled_inner
from tokenmill.data.extraction.fast.features import LENGTH, Floats, find_firsts
from tokenmill.data.extraction.fast.page_features import NUM_PAGE_FEATURES
from tokenmill.data.extraction.fast.scan import ScannedPage

_NUM_LEVELS = 3
# The first column of each group of context features.
_PAGE = NUM_PAGE_FEATURES
_SIDES = _PAGE + 4
_LEVELS = _SIDES + 8
_LIKE = _LEVELS + 2 * _NUM_LEVELS
NUM_ALL_FEATURES = _LIKE + 4


@compiled
def to_chances(scores: Floats) -> Floats:
    """Convert log odds to approximate probabilities, with operations that agree on every machine."""
    chances = np.empty(len(scores), np.float32)
    for index in range(len(scores)):
        score = min(max(scores[index], -16.0), 16.0)
        # (32 + x) / (32 - x) approximates exp(x / 16), and squaring it four times gives exp(x).
        odds = (32 + score) / (32 - score)
        for _ in range(4):
            odds *= odds
        chances[index] = odds / (1 + odds)
    return chances


@compiled
def add_context(page: ScannedPage, features: Floats, chances: Floats) -> None:
    """Fill the context columns of ``features`` from each block's chance of being main text."""
    count = len(features)
    expected_total = 1.0
    weighted_chances = 0.0
    for index in range(count):
        expected_total += chances[index] * features[index, LENGTH]
        weighted_chances += chances[index] * chances[index] * features[index, LENGTH]
    expected_before = 0.0
    for index in range(count):
        features[index, _PAGE] = chances[index]
        features[index, _PAGE + 1] = expected_total
        features[index, _PAGE + 2] = weighted_chances / expected_total
        features[index, _PAGE + 3] = expected_before / expected_total
        expected_before += chances[index] * features[index, LENGTH]
    _side_features(features)
    _level_features(page, features, np.zeros((len(page.elements), 4), np.float32))
    # Average the chances over similar blocks: first those with the same path, then those with the same style.
    keys = np.empty(count, np.int64)
    firsts = np.empty(count, np.int32)
    for by_style in range(2):
        for index in range(count):
            block = page.blocks[index]
            keys[index] = (
                page.elements[block["element"]]["style"]
                if by_style
                else page.elements[block["holder"]]["path"]
            )
        find_firsts(keys, np.empty(2 * count + 1, np.int32), firsts)
        sums = np.zeros((count, 2), np.float32)
        for index in range(count):
            sums[firsts[index], 0] += chances[index] * features[index, LENGTH]
            sums[firsts[index], 1] += features[index, LENGTH]
        for index in range(count):
            features[index, _LIKE + 2 * by_style] = sums[firsts[index], 0] / sums[firsts[index], 1]
            features[index, _LIKE + 2 * by_style + 1] = sums[firsts[index], 0] / expected_total


@compiled_inner
def _side_features(features: Floats) -> None:
    """Fill in the chances of the blocks before and after each block.

    For each side, these are the neighbour's chance, a fading mean, a fading maximum and the overall maximum.
    """
    count = len(features)
    for side in range(2):
        column = _SIDES + 4 * side
        neighbour = 0.0
        fading_mean = 0.0
        fading_max = 0.0
        overall_max = 0.0
        for step in range(count):
            row = features[count - 1 - step if side else step]
            row[column] = neighbour
            row[column + 1] = fading_mean
            row[column + 2] = fading_max
            row[column + 3] = overall_max
            neighbour = row[_PAGE]
            fading_mean = 0.8 * fading_mean + 0.2 * neighbour
            fading_max = max(0.9 * fading_max, neighbour)
            overall_max = max(overall_max, neighbour)


@compiled_inner
def _level_features(page: ScannedPage, features: Floats, sums: Floats) -> None:
    """Fill in the mean chance in each block's ancestors, and their share of the expected text."""
    # The columns of `sums`. `above` holds the nearest ancestor that has more blocks.
    expected, length, count, above = 0, 1, 2, 3
    for index in range(len(features)):
        element_sums = sums[page.blocks[index]["element"]]
        element_sums[expected] += features[index, _PAGE] * features[index, LENGTH]
        element_sums[length] += features[index, LENGTH]
        element_sums[count] += 1
    # Parents come before their children, so one backward pass sums each subtree.
    for element in range(len(sums) - 1, 0, -1):
        for column in range(above):
            sums[page.elements[element]["parent"], column] += sums[element, column]
    for element in range(1, len(sums)):
        parent = page.elements[element]["parent"]
        sums[element, above] = parent if sums[parent, count] > sums[element, count] else sums[parent, above]
    for index in range(len(features)):
        element = page.blocks[index]["element"]
        element = element if sums[element, count] > 1 else int(sums[element, above])
        for level in range(_NUM_LEVELS):
            features[index, _LEVELS + 2 * level] = sums[element, expected] / sums[element, length]
            features[index, _LEVELS + 2 * level + 1] = sums[element, expected] / (sums[0, expected] + 1)
            element = int(sums[element, above])
