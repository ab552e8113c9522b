"""A permutation test of whether a model's answers are better than chance.

A model that has learned only the format of the answers, or how often each one occurs, gets some of them
right. But it gets just as many right if its answers are shuffled among the questions (Ojala and Garriga 2010,
"Permutation Tests for Studying Classifier Performance"). The verdicts of fine-tuning and
reinforcement-learning jobs use this test. Answers are shuffled only within small *blocks* of rows, which
limits the number of pairs to grade.
"""

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np

_NUM_PERMUTATIONS = 10_000
MIN_BLOCK_ROWS = 4
_MAX_BLOCK_ROWS = 16


@dataclass(frozen=True, kw_only=True)
class Chance:
    """The score of a model's answers, compared with the score that is possible by chance."""

    own: float
    """Mean score of the answers on their own questions."""
    blind: float
    """Mean score of the shuffled answers, or that of one constant answer if it is higher."""
    p_value: float
    """The share of the shuffles that score at least as well as the true order."""
    min_lead: float = 0.0
    """Margin by which ``own`` must exceed ``blind``.

    It is needed because the shuffles do not test the lead over a constant answer.
    """
    obstacle: str = ""
    """The reason why the test could not be run. Empty if it was run."""

    @classmethod
    def untested(cls, obstacle: str) -> Self:
        """Return the result of a test that could not be run. Its ``is_beaten`` is always False."""
        return cls(own=0.0, blind=0.0, p_value=1.0, obstacle=obstacle)

    def is_beaten(self, confidence: float) -> bool:
        """Return whether the answers are significantly above chance. ``confidence`` is two-sided."""
        level = max((1 - confidence) / 2, 1 / _NUM_PERMUTATIONS)
        return self.p_value <= level and self.own > self.blind + self.min_lead


def draw_blocks(questions: Sequence[int], max_pairs: int, max_rows: int | None = None) -> list[list[int]]:
    """Pick one row per question, and return the row indices in random blocks for the permutation test.

    The blocks hold about ``max_pairs`` pairs of an answer and a row at most, unless they would then be
    smaller than ``MIN_BLOCK_ROWS``. They are random because a file may be sorted by its answers.
    """
    rows = list({question: row for row, question in enumerate(questions)}.values())
    random.Random(0).shuffle(rows)
    rows = rows[:max_rows]
    size = min(_MAX_BLOCK_ROWS, max(MIN_BLOCK_ROWS, max_pairs // max(1, len(rows))))
    count = math.ceil(len(rows) / size)
    return [rows[first::count] for first in range(count)]


def compare_with_chance(blocks: Sequence[Sequence[Sequence[float]]]) -> Chance:
    """Run the permutation test. ``blocks[b][i][j]`` is the score of answer i against row j in block b.

    >>> found = compare_with_chance([[[1, 0], [0, 1]], [[1, 0], [1, 0]]])
    >>> found.own, found.blind, round(found.p_value, 1)
    (0.75, 0.5, 0.5)
    """
    generator = np.random.default_rng(0)
    tables = [np.array(block, np.float64) for block in blocks]
    # For each permutation, the amount by which the true order's total score exceeds the shuffled one.
    leads = np.zeros(_NUM_PERMUTATIONS)
    for table in tables:
        indices = np.arange(len(table))
        orders = generator.permuted(np.tile(indices, (_NUM_PERMUTATIONS, 1)), axis=1)
        leads += table.trace() - table[indices, orders].sum(axis=1)
    # A tie may differ by a rounding error, because its scores are summed in another order.
    rounding = 1e-9 * max(np.abs(table).max() for table in tables)
    count = sum(map(len, tables))
    return Chance(
        own=float(sum(table.trace() for table in tables)) / count,
        blind=float(sum(table.mean(axis=1).sum() for table in tables)) / count,
        p_value=(1 + int((leads <= rounding).sum())) / (1 + _NUM_PERMUTATIONS),
    )
