"""Track a training run's position in its shuffled examples, even if the batch size changes.

Without a change, batch n starts at example (n - 1) · size. If a run is resumed with another batch size,
batches count from the first example that the checkpoint had not drawn. That way no example is repeated or
skipped within an epoch.

>>> BatchOrigin().find_start(3, size=8), BatchOrigin(step=2, batch=2, num_drawn=16).find_start(4, size=4)
(16, 20)
"""

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from tokenmill.alignment.configs import OfflineConfig, TuningConfig
from tokenmill.alignment.examples import cut_batches
from tokenmill.config.values import plain
from tokenmill.run_folder.files.checkpoint_index import State

ORIGIN_COUNTER = "batch_origin"
"""Key of the ``BatchOrigin`` in a checkpoint's or a start record's counters.

It is missing if the batch size never changed.
"""
_SIZE_OPTIONS = ("batch_size", "batch_tokens", "num_samples")


@dataclass(frozen=True, kw_only=True)
class BatchOrigin:
    """The point in a training run from which its batches have had their current size."""

    step: int = 0
    batch: int = 0
    """Number of batches up to this point. Dynamic sampling can make it larger than ``step``."""
    num_drawn: int = 0
    """Number of examples drawn up to this point."""

    @classmethod
    def from_counters(cls, counters: Mapping[str, Any]) -> "BatchOrigin":
        """Read the origin from the counters of a checkpoint or a start record."""
        return cls(**counters.get(ORIGIN_COUNTER, {}))

    def to_counters(self) -> dict[str, Any]:
        """Return the values that ``from_counters`` reads."""
        return {ORIGIN_COUNTER: asdict(self)} if self.step else {}

    def find_start(self, batch: int, *, size: int) -> int:
        """Return the number of examples before a batch; batches count from 1."""
        return self.num_drawn + (batch - 1 - self.batch) * size

    def count_steps(self, config: TuningConfig, num_examples: int, *, size: int) -> int:
        """Return the run's total number of steps, if every batch after the origin has ``size`` examples."""
        if config.num_steps:
            return config.num_steps
        return self.step + math.ceil((config.num_epochs * num_examples - self.num_drawn) / size)

    def count_drawn(
        self,
        options: Mapping[str, Any],
        batch: int,
        num_examples: int,
        read_lengths: Callable[[], Sequence[int]],
    ) -> int:
        """Return the number of examples in all batches up to and including ``batch``.

        ``options`` is the config, as plain values, that has been in effect since the origin.
        """
        if batch_tokens := options.get("batch_tokens"):
            counts = cut_batches(read_lengths(), batch_tokens, options["seed"], first=self.num_drawn)
            return next(itertools.islice(counts, batch - self.batch, None))
        # The width of the model affects only the learning rate.
        chosen = OfflineConfig(batch_size=options["batch_size"]).chosen(num_examples, hidden_size=1)
        return self.find_start(batch + 1, size=chosen.batch_size // options.get("num_samples", 1))


def find_origin(
    config: TuningConfig, start: State | None, num_examples: int, read_lengths: Callable[[], Sequence[int]]
) -> BatchOrigin:
    """Return the batch origin for an attempt that resumes from the checkpoint ``start``, if any."""
    if start is None:
        return BatchOrigin()
    counters = start.extra["counters"]
    origin = BatchOrigin.from_counters(counters)
    before = start.extra["config"]
    now = plain(config)
    if all(before.get(key) == now.get(key) for key in _SIZE_OPTIONS):
        return origin
    batch = start.step + counters["method"].get("num_refills", 0)
    num_drawn = origin.count_drawn(before, batch, num_examples, read_lengths)
    return BatchOrigin(step=start.step, batch=batch, num_drawn=num_drawn)
