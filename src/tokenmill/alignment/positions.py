"""The position of a fine-tuning among its shuffled examples, also after a change of its batch size.

Without a change, batch n begins at example (n - 1) · size. After one, batches count from the first example
that the checkpoint had not drawn, so that none comes twice in an epoch and none is left out.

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
from tokenmill.checkpoint.index import State
from tokenmill.config.values import plain

__all__: list[str] = []

ORIGIN_COUNTER = "batch_origin"
"""Key in the counters of a checkpoint and of a start; missing if the size of the batches never changed."""
_SIZE_OPTIONS = ("batch_size", "batch_tokens", "num_samples")


@dataclass(frozen=True, kw_only=True)
class BatchOrigin:
    """The point after which the batches of a training have their present size."""

    step: int = 0
    batch: int = 0
    """Batches so far, which exceed the steps where dynamic sampling has drawn further ones."""
    num_drawn: int = 0
    """Examples so far."""

    @classmethod
    def from_counters(cls, counters: Mapping[str, Any]) -> "BatchOrigin":
        """Return the origin that a checkpoint or a start records."""
        return cls(**counters.get(ORIGIN_COUNTER, {}))

    def to_counters(self) -> dict[str, Any]:
        """Return the values that ``from_counters`` reads."""
        return {ORIGIN_COUNTER: asdict(self)} if self.step else {}

    def find_start(self, batch: int, *, size: int) -> int:
        """Return the number of examples before a batch; batches count from 1."""
        return self.num_drawn + (batch - 1 - self.batch) * size

    def count_steps(self, config: TuningConfig, num_examples: int, *, size: int) -> int:
        """Return the last step of a training whose batches have ``size`` examples from here on."""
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
        """Return the examples in all batches up to one, given the plain options that hold from here on."""
        if batch_tokens := options.get("batch_tokens"):
            counts = cut_batches(read_lengths(), batch_tokens, options["seed"], first=self.num_drawn)
            return next(itertools.islice(counts, batch - self.batch, None))
        # The width of the model affects only the learning rate.
        chosen = OfflineConfig(batch_size=options["batch_size"]).chosen(num_examples, hidden_size=1)
        return self.find_start(batch + 1, size=chosen.batch_size // options.get("num_samples", 1))


def find_origin(
    config: TuningConfig, start: State | None, num_examples: int, read_lengths: Callable[[], Sequence[int]]
) -> BatchOrigin:
    """Return the origin of a training that begins its attempt with the checkpoint ``start``."""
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
