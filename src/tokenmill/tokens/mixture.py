"""The order of training samples, as a pure function of the sample index.

    index ──► ``interleaving`` ──► source, and the sample's turn in it ──► ``shuffling`` ──► epoch, position

The training data loader asks a mixture where to find each sample. A sample's *turn* is the number of earlier
samples from the same source. A mixture has no changing state and needs no memory beyond its slot table. So
any rank of any parallel layout can ask for any sample, and resuming needs only the sample index.
"""

import bisect
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tokenmill.errors import ConfigError, InputError
from tokenmill.tokens.interleaving import interleave
from tokenmill.tokens.shuffling import SourceOrder, epoch_key


@dataclass(frozen=True, kw_only=True)
class Location:
    """The source, epoch and position within the source from which a training sample is taken."""

    source: str
    """Name of the source."""
    epoch: int
    """Number of completed passes over the source."""
    position: int
    """Index of the sample within its source."""


@dataclass(frozen=True, kw_only=True)
class OrderOptions:
    """Options that change the order of a mixture's samples."""

    block_size: int = 1
    """Neighbouring samples that are shuffled as one block; see ``SourceOrder``."""
    exact_shares: bool = False
    """Follow the weights exactly, even if a repeating order of sources would have to round them."""


USUAL_ORDER = OrderOptions()


class Mixture:
    """A weighted mixture of sources, each of which is reshuffled in every epoch.

    Args:
        sizes: the number of samples in each source.
        weights: the weight of each source. They need not sum to one.
        seed: the run's seed.
        order: further options that change the order.

    Raises:
        ConfigError: the weights do not match the sources.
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
                "the mixture weights do not name the same sources as the data",
                expected=", ".join(sorted(sizes)),
                got=", ".join(sorted(weights)),
            )
        for name, size in sizes.items():
            if size < 1:
                raise InputError(
                    "a source of the mixture has no samples", where=name, fix="add more data to this source"
                )
        self._seed = seed
        self._orders = {
            name: SourceOrder(size=size, block_size=order.block_size) for name, size in sizes.items()
        }
        self._sources = interleave(weights, exact_shares=order.exact_shares)

    def locate(self, index: int) -> Location:
        """Return the location of the sample with a global index."""
        return self.place(*self.turn(index))

    def turn(self, index: int) -> tuple[str, int]:
        """Return the source of sample ``index``, and the number of earlier samples from that source."""
        return self._sources.turn(index)

    def place(self, source: str, turn: int) -> Location:
        """Return the location of a source's ``turn``-th sample, counted from 0."""
        order = self._orders[source]
        epoch, offset = divmod(turn, order.size)
        position = order.locate(offset, epoch_key(self._seed, source, epoch))
        return Location(source=source, epoch=epoch, position=position)

    def counts(self, num_samples: int) -> dict[str, int]:
        """Return how many of the first ``num_samples`` samples come from each source."""
        return self._sources.counts(num_samples)


class StagedMixture:
    """A mixture whose weights change at given sample indices. Each source continues where it left off.

    >>> mixture = StagedMixture(sizes={"web": 6, "code": 6}, seed=0, stages=[(0, {"web": 1.0, "code": 0.0}),
    ...                                                                     (3, {"web": 0.5, "code": 0.5})])
    >>> [mixture.locate(index).source for index in range(7)]
    ['web', 'web', 'web', 'code', 'web', 'code', 'web']

    Args:
        sizes: the number of samples in each source.
        stages: the first sample index and the weights of each stage, in order. The first stage starts at 0. A
            weight of zero leaves a source out of a stage.
        seed: the run's seed.
        offsets: samples to add to the position in each source, for a run that continues another mixture.
        order: further options that change the order.

    Raises:
        ConfigError: the stages are not in order, or the weights do not match the sources.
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
        self._stage_starts = [first for first, _ in stages]
        is_ascending = all(a < b for a, b in itertools.pairwise(self._stage_starts))
        if not stages or self._stage_starts[0] != 0 or not is_ascending:
            raise ConfigError(
                "the stages of a mixture are not in order",
                expected="a first stage that starts at 0, and each stage later than the one before",
                got=", ".join(map(str, self._stage_starts)) or "none",
            )
        self._mixtures: list[Mixture] = []
        # For each stage, the samples that each source has given before the stage starts.
        self._counts_before_stage: list[dict[str, int]] = [{**dict.fromkeys(sizes, 0), **(offsets or {})}]
        for stage, (stage_start, weights) in enumerate(stages):
            active_sizes = {name: size for name, size in sizes.items() if weights.get(name) != 0}
            active_weights = {name: weight for name, weight in weights.items() if weight != 0}
            if not active_weights:
                raise ConfigError(
                    "a stage of a mixture has no source",
                    where=f"from sample {stage_start:,} on",
                    expected="a weight above 0",
                    got=", ".join(f"{name}: {weight}" for name, weight in weights.items()),
                )
            self._mixtures.append(Mixture(sizes=active_sizes, weights=active_weights, seed=seed, order=order))
            if stage + 1 < len(stages):
                counts = self._mixtures[-1].counts(self._stage_starts[stage + 1] - stage_start)
                before = self._counts_before_stage[-1]
                self._counts_before_stage.append(
                    {name: before[name] + counts.get(name, 0) for name in before}
                )

    def locate(self, index: int) -> Location:
        """Return the location of the sample with a global index."""
        stage = bisect.bisect_right(self._stage_starts, index) - 1
        source, turn = self._mixtures[stage].turn(index - self._stage_starts[stage])
        return self._mixtures[stage].place(source, self._counts_before_stage[stage][source] + turn)

    def counts(self, num_samples: int) -> dict[str, int]:
        """Return how many of the first ``num_samples`` samples come from each source, plus its offset.

        The counts do not depend on the sources' sizes.
        """
        stage = bisect.bisect_right(self._stage_starts, num_samples) - 1
        in_stage = self._mixtures[stage].counts(num_samples - self._stage_starts[stage])
        return {
            name: before + in_stage.get(name, 0) for name, before in self._counts_before_stage[stage].items()
        }
