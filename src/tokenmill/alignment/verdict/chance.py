"""Whether answers fit their own questions better than other ones: a permutation test.

A model that has learned only the format of the answers, or how often each one occurs, gets some of them
right. It gets as many right if its answers are shuffled among the questions (Ojala and Garriga 2010,
"Permutation Tests for Studying Classifier Performance").
"""

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np

__all__: list[str] = []

_NUM_PERMUTATIONS = 10_000
MIN_BLOCK_ROWS = 4
_MAX_BLOCK_ROWS = 16


@dataclass(frozen=True, kw_only=True)
class Chance:
    """The score of some answers, beside the score that needs no question."""

    own: float
    blind: float
    """The mean score of the shuffled answers; or that of one answer to all questions, if it is higher."""
    p_value: float
    """The share of the shuffles that score at least as well as the true order."""
    min_lead: float = 0.0
    """By which ``own`` must exceed ``blind``; the shuffles do not test the lead over one constant answer."""
    obstacle: str = ""
    """The reason why the test was not made; empty if it was."""

    @classmethod
    def untested(cls, obstacle: str) -> Self:
        """Return a chance that is unknown, and so is never beaten."""
        return cls(own=0.0, blind=0.0, p_value=1.0, obstacle=obstacle)

    def is_beaten(self, confidence: float) -> bool:
        """Return whether the answers are clearly above chance; ``confidence`` is two-sided."""
        level = max((1 - confidence) / 2, 1 / _NUM_PERMUTATIONS)
        return self.p_value <= level and self.own > self.blind + self.min_lead


def draw_blocks(questions: Sequence[int], max_pairs: int, max_rows: int | None = None) -> list[list[int]]:
    """Return the places of one row for each question, in random blocks within which answers are shuffled.

    Together they hold at most ``max_pairs`` pairs of an answer and a row, unless that leaves them below the
    least size. They are random because a file may be sorted by its answers.
    """
    places = list({question: place for place, question in enumerate(questions)}.values())
    random.Random(0).shuffle(places)
    places = places[:max_rows]
    size = min(_MAX_BLOCK_ROWS, max(MIN_BLOCK_ROWS, max_pairs // max(1, len(places))))
    count = math.ceil(len(places) / size)
    return [places[first::count] for first in range(count)]


def compare_with_chance(blocks: Sequence[Sequence[Sequence[float]]]) -> Chance:
    """Return the test, given for each block the score of answer i under row j.

    >>> found = compare_with_chance([[[1, 0], [0, 1]], [[1, 0], [1, 0]]])
    >>> found.own, found.blind, round(found.p_value, 1)
    (0.75, 0.5, 0.5)
    """
    generator = np.random.default_rng(0)
    tables = [np.array(block, np.float64) for block in blocks]
    leads = np.zeros(_NUM_PERMUTATIONS)
    for table in tables:
        places = np.arange(len(table))
        orders = generator.permuted(np.tile(places, (_NUM_PERMUTATIONS, 1)), axis=1)
        leads += table.trace() - table[places, orders].sum(axis=1)
    rounding = 1e-9 * max(np.abs(table).max() for table in tables)  # ties are summed in another order
    count = sum(map(len, tables))
    return Chance(
        own=float(sum(table.trace() for table in tables)) / count,
        blind=float(sum(table.mean(axis=1).sum() for table in tables)) / count,
        p_value=(1 + int((leads <= rounding).sum())) / (1 + _NUM_PERMUTATIONS),
    )
