"""The ``upsample`` block, which repeats documents according to a number in their metadata.

The number is typically the size of the document's duplicate cluster. The default steps are FineWeb2's
rehydration weights (github.com/huggingface/fineweb-2): pages that occur several times on the web are better
than pages that occur once, or thousands of times.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

from tokenmill.data.document import Document
from tokenmill.data.selection.copies import Repeat, number_at, value_at
from tokenmill.errors import ConfigError

MAX_COPIES = 1000


@dataclass(frozen=True, kw_only=True)
class CopiesStep:
    """The number of copies for the values from ``at_least`` up to the next step."""

    at_least: float
    """Smallest value of the range."""
    copies: float
    """Number of times that a document is written, including the original.

    A fraction is the probability of one more copy, and 0 drops the document.
    """


_FINEWEB_2 = ((1, 1), (2, 2), (3, 3), (5, 5), (100, 8), (1000, 1))
"""FineWeb2's steps, as pairs of the smallest cluster size and the number of copies."""


@dataclass(frozen=True, kw_only=True)
class UpsampleConfig:
    """Repeat documents according to a number in their metadata, such as their duplicate cluster's size."""

    kind: Literal["upsample"] = "upsample"
    """Block type."""
    key: str = "cluster_size"
    """Metadata key of the number. Dots select nested keys. Deduplication writes ``cluster_size``."""
    steps: tuple[CopiesStep, ...] = tuple(CopiesStep(at_least=low, copies=n) for low, n in _FINEWEB_2)
    """The steps, in ascending order. Documents below the first are dropped. The default is FineWeb2's."""
    seed: int = 0
    """Random seed that decides fractional copies, and the order in which copies are written."""

    def __post_init__(self) -> None:
        check_steps(self.steps, "upsample.steps")


def check_steps(steps: Sequence[CopiesStep], where: str) -> None:
    """Raise ``ConfigError`` unless the steps are in ascending order and their copies are in range."""
    values = [step.at_least for step in steps]
    if not values or not all(low < high for low, high in pairwise(values)):
        raise ConfigError(
            "the steps are missing or not in ascending order",
            where=where,
            expected="one or more steps, each with a larger at_least than the step before",
            got=str(values),
            fix="steps: [{at_least: 1, copies: 1}, {at_least: 2, copies: 2}]",
        )
    for step in steps:
        if not 0 <= step.copies <= MAX_COPIES:
            raise ConfigError(
                "copies is out of range",
                where=where,
                expected=f"0 … {MAX_COPIES}",
                got=str(step.copies),
            )


def number_of(document: Document, key: str) -> float | None:
    """Return a document's number for the metadata ``key``, or None if it has none.

    A missing ``cluster_size`` counts as 1, because such a document is a cluster of its own.
    """
    if key == "cluster_size" and value_at(document, key) is None:
        return 1
    return number_at(document, key)


class Upsample(Repeat):
    """A block that repeats each document as often as the step for its number says."""

    def __init__(self, config: UpsampleConfig) -> None:
        super().__init__(config.kind, config.seed)
        self._config = config
        self._starts = [step.at_least for step in config.steps]

    def copies_of(self, document: Document) -> float | str:
        """Return the copies of the step that a document falls into, or the reason to drop the document."""
        value = number_of(document, self._config.key)
        if value is None:
            return "no_score"
        num_reached_steps = bisect_right(self._starts, value)
        if not num_reached_steps:
            return "below_first_step"
        return self._config.steps[num_reached_steps - 1].copies
