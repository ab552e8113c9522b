"""Build training steps from a fixed number of packed sequences, as with ``packing`` in TRL.

    examples ──► shuffled once ──► parts ──► groups ──► best fit ──► sequences, shuffled in every epoch

``alignment.offline`` uses this module for the options ``batch_sequences`` and ``last_batch_multiple``. The
sequences only decide which examples share a step. No example attends to another, and none has a label at its
first token, so ``microbatches`` can arrange such a step like any other.

Source: huggingface/trl 1.20, ``pack_dataset`` with the strategy ``bfd``, which was once called ``ffd``.
"""

import functools
import itertools
import math
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from tokenmill.alignment.configs import OfflineConfig
from tokenmill.alignment.examples import shuffle_epoch
from tokenmill.tokens.packing import Array, fit_pieces

_GROUP_EXAMPLES = 1000
"""Examples that are packed together. TRL packs each ``Dataset.map`` batch, of this default size."""


def pack_examples(lengths: Array, max_tokens: int, config: OfflineConfig) -> Iterator[list[int]]:
    """Yield the example indices of each packed sequence.

    >>> list(pack_examples(np.array([2, 5, 3, 4]), 8, OfflineConfig(batch_sequences=1)))
    [[1, 2], [3, 0]]
    """
    count = len(lengths)
    if not config.batch_sequences:
        yield from ([number] for number in range(count))
        return
    numbers = shuffle_epoch(count, config.seed, 0) if config.packing_shuffle else np.arange(count)
    for part in np.array_split(numbers, min(count, config.packing_parts)):
        for start in range(0, len(part), _GROUP_EXAMPLES):
            group = part[start : start + _GROUP_EXAMPLES]
            group = group[np.argsort(-lengths[group], kind="stable")]
            yield from fit_pieces(group.tolist(), lengths[group].tolist(), max_tokens, in_turn=True)


class PackedBatches:
    """The order of the examples and the step boundaries, computed from the lengths and the config.

    Without ``batch_sequences`` every example is a sequence of its own, and only the number of examples
    matters.

    Attributes:
        num_sequences: the number of sequences in an epoch.
        order: a function that returns the indices of all examples in the order of an epoch.
    """

    def __init__(self, lengths: npt.ArrayLike, max_tokens: int, config: OfflineConfig) -> None:
        self._config = config
        self._batch_size = config.batch_sequences or config.max_batch_size
        lengths = np.asarray(lengths)
        # ``_numbers`` holds the example indices of all sequences, one sequence after the other.
        self._numbers = np.empty(len(lengths), np.int64)
        borders = [0]
        for sequence in pack_examples(lengths, max_tokens, config):
            borders.append(borders[-1] + len(sequence))
            self._numbers[borders[-2] : borders[-1]] = sequence
        self._ends = np.array(borders[1:])
        self._sizes = np.diff(borders)
        self.num_sequences = len(self._sizes)
        self.order = functools.lru_cache(maxsize=1)(self._build_order)

    def _build_order(self, epoch: int) -> Array:
        return self._list_examples(shuffle_epoch(self.num_sequences, self._config.seed, epoch))

    def list_repeated(self, step: int) -> list[int]:
        """Return the examples that are repeated to pad ``step`` to ``last_batch_multiple``.

        Only the last step of an epoch has any.
        """
        num_epochs, step_in_epoch = divmod(step, self.count_steps(1))
        if step_in_epoch or not self._config.last_batch_multiple:
            return []
        # Pad the leftover sequences up to the multiple, but not beyond a full step.
        num_leftover = self.num_sequences % self._batch_size
        count = min(-num_leftover % self._config.last_batch_multiple, self._batch_size - num_leftover)
        sequences = shuffle_epoch(self.num_sequences, self._config.seed, num_epochs - 1)
        return list(map(int, self._list_examples(np.resize(sequences, count))))

    def _list_examples(self, sequences: Array) -> Array:
        """Return the example indices of the given sequences, concatenated in that order."""
        sizes = self._sizes[sequences]
        # For each example, the distance from its position in the result to its position in ``_numbers``.
        shifts = np.repeat(self._ends[sequences] - np.cumsum(sizes), sizes)
        order: Array = self._numbers[np.arange(len(shifts)) + shifts]
        return order

    def count_steps(self, num_epochs: float) -> int:
        """Return the number of steps in ``num_epochs``.

        Each epoch's last step takes the leftover sequences.
        """
        return math.ceil(num_epochs * math.ceil(self.num_sequences / self._batch_size))

    def count_drawn(self, num_steps: int) -> list[int]:
        """Return the total of examples drawn after each step from 0 to ``num_steps``."""
        step_starts = np.arange(0, self.num_sequences, self._batch_size)
        orders = (shuffle_epoch(self.num_sequences, self._config.seed, epoch) for epoch in itertools.count())
        sizes = (
            size for order in orders for size in np.add.reduceat(self._sizes[order], step_starts).tolist()
        )
        return [0, *itertools.accumulate(itertools.islice(sizes, num_steps))]
