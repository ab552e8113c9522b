"""Order of training samples, as a pure function of the sample index.

    index ──► ``interleaving`` ──► source and its n-th turn ──► ``shuffling`` ──► epoch and position

No state and no memory beyond the slot table, so any rank of any layout can ask for any sample, and resuming
needs one number.
"""

import bisect
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tokenmill.errors import ConfigError, InputError
from tokenmill.tokens.interleaving import interleave
from tokenmill.tokens.shuffling import SourceOrder, epoch_key

__all__ = ["Location", "StagedMixture"]


@dataclass(frozen=True, kw_only=True)
class Location:
    """Location of a sample."""

    source: str
    """Name of the source."""
    epoch: int
    """Number of completed passes over the source."""
    position: int
    """Sample of the source, from 0."""


@dataclass(frozen=True, kw_only=True)
class OrderOptions:
    """Options that change the order of a mixture's samples."""

    block_size: int = 1
    """Neighbouring samples that are shuffled as one block; see ``SourceOrder``."""
    exact_shares: bool = False
    """Do not round weights that are too fine for the slot table."""


USUAL_ORDER = OrderOptions()


class Mixture:
    """A weighted mixture of sources, each of them shuffled anew in every epoch.

    Args:
        sizes: samples per source.
        weights: share per source; they need not sum to one.
        seed: seed of the run.
        order: further options of the order.

    Raises:
        ConfigError: the weights do not fit the sources.
        InputError: a source is empty.
    """

    def __init__(
        self,
        *,
        sizes: Mapping[str, int],
        weights: Mapping[str, float],
        seed: int,
        order: OrderOptions = USUAL_ORDER,
    ) -> None:
        if set(sizes) != set(weights):
            raise ConfigError(
                "mixture weights do not fit the sources",
                expected=", ".join(sorted(sizes)),
                got=", ".join(sorted(weights)),
            )
        for name, size in sizes.items():
            if size < 1:
                raise InputError(
                    "a source of the mixture has no samples", where=name, fix="give it more data"
                )
        self._seed = seed
        self._orders = {
            name: SourceOrder(size=size, block_size=order.block_size) for name, size in sizes.items()
        }
        self._sources = interleave(weights, exact_shares=order.exact_shares)

    def locate(self, index: int) -> Location:
        """Location of the sample with a global index."""
        return self.place(*self.turn(index))

    def turn(self, index: int) -> tuple[str, int]:
        """The source of the sample with a global index, and how many of that source come before it."""
        return self._sources.turn(index)

    def place(self, source: str, turn: int) -> Location:
        """Location of a source's ``turn``-th sample, counted from 0."""
        order = self._orders[source]
        epoch, offset = divmod(turn, order.size)
        position = order.locate(offset, epoch_key(self._seed, source, epoch))
        return Location(source=source, epoch=epoch, position=position)

    def counts(self, num_samples: int) -> dict[str, int]:
        """Samples per source among the first ``num_samples``."""
        return self._sources.counts(num_samples)


class StagedMixture:
    """A mixture whose weights change at given samples; each source continues where it left off.

    >>> mixture = StagedMixture(sizes={"web": 6, "code": 6}, seed=0, stages=[(0, {"web": 1.0, "code": 0.0}),
    ...                                                                     (3, {"web": 0.5, "code": 0.5})])
    >>> [mixture.locate(index).source for index in range(7)]
    ['web', 'web', 'web', 'code', 'web', 'code', 'web']

    Args:
        sizes: samples per source.
        stages: first sample and weights from there on, in order, the first from 0 on; zero leaves a source
            out of a stage.
        seed: seed of the run.
        offsets: samples to add to the position in each source, for a run that continues another mixture.
        order: further options of the order.

    Raises:
        ConfigError: the stages are not in order, or weights do not fit the sources.
        InputError: a source is empty.
    """

    def __init__(
        self,
        *,
        sizes: Mapping[str, int],
        stages: Sequence[tuple[int, Mapping[str, float]]],
        seed: int,
        offsets: Mapping[str, int] | None = None,
        order: OrderOptions = USUAL_ORDER,
    ) -> None:
        self._firsts = [first for first, _ in stages]
        if not stages or self._firsts[0] or any(a >= b for a, b in itertools.pairwise(self._firsts)):
            raise ConfigError(
                "the stages of a mixture are not in order",
                expected="the first from 0 on, each later than the one before",
                got=", ".join(map(str, self._firsts)) or "none",
            )
        self._mixtures: list[Mixture] = []
        self._before: list[dict[str, int]] = [{**dict.fromkeys(sizes, 0), **(offsets or {})}]
        for number, (first, weights) in enumerate(stages):
            active_sizes = {name: size for name, size in sizes.items() if weights.get(name) != 0}
            active = {name: weight for name, weight in weights.items() if weight != 0}
            if not active:
                raise ConfigError(
                    "a stage of a mixture has no source",
                    where=f"from sample {first:,} on",
                    expected="a weight above 0",
                    got=", ".join(f"{name}: {weight}" for name, weight in weights.items()),
                )
            self._mixtures.append(Mixture(sizes=active_sizes, weights=active, seed=seed, order=order))
            if number + 1 < len(stages):
                counts = self._mixtures[-1].counts(self._firsts[number + 1] - first)
                before = self._before[-1]
                self._before.append({name: before[name] + counts.get(name, 0) for name in before})

    def locate(self, index: int) -> Location:
        """Location of the sample with a global index."""
        stage = bisect.bisect_right(self._firsts, index) - 1
        source, turn = self._mixtures[stage].turn(index - self._firsts[stage])
        return self._mixtures[stage].place(source, self._before[stage][source] + turn)

    def counts(self, num_samples: int) -> dict[str, int]:
        """Samples per source among the first ``num_samples``, plus its offset, whatever its size."""
        stage = bisect.bisect_right(self._firsts, num_samples) - 1
        own = self._mixtures[stage].counts(num_samples - self._firsts[stage])
        return {name: before + own.get(name, 0) for name, before in self._before[stage].items()}
