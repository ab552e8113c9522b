"""The steady rate and the start-up of a command, from a small run and a large run of it."""

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

from tools.lib.meter import Usage
from tools.lib.program import Row, new_row

MAX_START_UP_SHARE = 0.25
"""With a larger share on either side, the time of the whole command says little about the work."""

Result = TypeVar("Result")
Side = Callable[[Any], tuple[Usage, Result]]


@dataclass(frozen=True, kw_only=True)
class Setting:
    """A part's own folder, the folder of the peers, and the size."""

    folder: Path
    peers: Path
    is_tiny: bool


class Sizes(NamedTuple):
    """The amounts of work in the small run and the large run, and their unit in the plural."""

    small: float
    large: float
    unit: str


@dataclass(frozen=True, kw_only=True)
class Timing(Generic[Result]):
    """The median CPU times of one side, and the largest process and the result of its last large run."""

    sizes: Sizes
    small_seconds: float
    large_seconds: float
    peak_mb: float
    result: Result

    @property
    def steady_seconds(self) -> float:
        """The CPU seconds of each further unit of work."""
        return (self.large_seconds - self.small_seconds) / (self.sizes.large - self.sizes.small)

    @property
    def start_up_share(self) -> float:
        """The share of the large run that does not grow with the work, such as imports and saving."""
        return 1 - self.steady_seconds * self.sizes.large / self.large_seconds


def time_sides(sides: Sequence[Side[Result]], sizes: Sizes, num_rounds: int = 1) -> list[Timing[Result]]:
    """Run each side at both sizes, in turns, so that a slow minute of the machine hits all sides.

    A side takes a size, runs its command, and returns the usage and a result by which the sides are compared.
    A first small run of each side is not counted, since it compiles bytecode and kernels.
    """
    for side in sides:
        side(sizes.small)
    small_rounds = []
    large_rounds = []
    for _ in range(num_rounds):
        small_rounds.append([side(sizes.small) for side in sides])
        large_rounds.append([side(sizes.large) for side in sides])
    return [
        Timing(
            sizes=sizes,
            small_seconds=statistics.median(runs[index][0].seconds for runs in small_rounds),
            large_seconds=statistics.median(runs[index][0].seconds for runs in large_rounds),
            peak_mb=usage.peak_mb,
            result=result,
        )
        for index, (usage, result) in enumerate(large_rounds[-1])
    ]


def speed_row(
    work: str, own: Timing[Any], peer: Timing[Any], setting: Setting, *, is_same_work: bool, **fields: Any
) -> Row:
    """Return the row of two commands. Its value is the time of our whole command.

    Its ``ratio`` compares the steady times, and the field ``at_most`` limits that ratio. In a tiny run the
    times mean nothing, so only the work is checked.
    """
    ratio = own.steady_seconds / peer.steady_seconds
    shares = [round(side.start_up_share, 3) for side in (own, peer)]
    is_measurable = max(shares) < MAX_START_UP_SHARE
    is_fast_enough = ratio <= fields.get("at_most", ratio)
    return new_row(
        work,
        own.large_seconds,
        "CPU seconds",
        1,
        peer=round(peer.large_seconds, 1),
        ratio=round(ratio, 3),
        steady_seconds=[own.steady_seconds, peer.steady_seconds],
        steady_unit=own.sizes.unit,
        peak_mb=[round(own.peak_mb), round(peer.peak_mb)],
        checked={"results": [own.result, peer.result], "start_up_shares": shares},
        ok=is_same_work and (setting.is_tiny or (is_measurable and is_fast_enough)),
        **fields,
    )
