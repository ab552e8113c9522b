"""Names a straggler: a rank for which the others wait, step after step.

Step times cannot show it, since all ranks finish a step together; own times can (``parallel.own_time``). They
are averaged over short windows. A rank is compared with the median rank of its role, such as its pipeline
stage, so whatever slows all ranks cancels out. A rank that is alone in its role is compared with its own
fastest window, scaled by the change of the other ranks.

    slowdown = step time / (step time - the rank's excess of own time)

An episode belongs to a node, and is a run of windows in which one of its ranks slows the steps.
"""

import statistics
from collections import defaultdict, deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

__all__ = ["RankRole", "Straggler", "StragglerDetector"]

WARM_UP_STEPS = 3
"""Measured steps that are ignored: they compile, allocate and fill caches."""
MIN_SLOWDOWN = 1.1
REPLACE_SLOWDOWN = 1.25
"""From here on a fifth of the time is lost."""
SEVERE_RATIO = 3.0
"""Multiple of the expected own time that is reported at once; sharing a core for a while gives 2."""
MIN_WINDOWS = 3
"""Consecutive windows that make an episode, or end one."""
_NUM_WINDOWS = 100
_MIN_WINDOW_SECONDS = 1.0


@dataclass(frozen=True, kw_only=True)
class RankRole:
    """The place of a rank."""

    host: str
    role: Hashable
    """Equal for ranks that do the same work."""
    is_steady: bool = True
    """Whether its share of the work stays the same over time; that of experts does not."""


@dataclass(frozen=True, kw_only=True)
class Straggler:
    """A finding to alert on."""

    rank: int
    host: str
    slowdown: float
    """Step time now over what it would be."""
    seconds: float
    """Length of the episode so far."""
    replace: bool
    """It has lasted and costs so much that the node should be replaced."""


@dataclass(frozen=True, kw_only=True)
class _Window:
    """The slowest rank of a node in one window."""

    rank: int
    ratio: float
    slowdown: float


@dataclass(kw_only=True)
class _Episode:
    windows: deque[_Window] = field(default_factory=lambda: deque(maxlen=_NUM_WINDOWS))
    seconds: float = 0.0
    num_good: int = 0
    """Windows since the last slow one."""
    num_alerts: int = 0


class StragglerDetector:
    """Turns the own times of all ranks into at most two findings for each episode.

    Args:
        ranks: in rank order.
        replace_seconds: length of an episode after which its node should be replaced. A severe straggler is
            named after a few hundredths of it, a mild one after half of it.
    """

    def __init__(self, ranks: Sequence[RankRole], replace_seconds: float) -> None:
        self._ranks = ranks
        self._replace_seconds = replace_seconds
        self._peers: dict[Hashable, list[int]] = defaultdict(list)
        for rank, place in enumerate(ranks):
            self._peers[place.role].append(rank)
        self._num_seen = 0
        self._sums = np.zeros((2, len(ranks)))
        self._seconds = 0.0
        self._num_steps = 0
        self._fastest = np.full(len(ranks), np.inf)
        self._episodes: dict[str, _Episode] = {}

    def add(
        self, step_seconds: float, own_seconds: Sequence[float], num_tokens: Sequence[int] = ()
    ) -> list[Straggler]:
        """Note a step and return the new findings.

        Args:
            step_seconds: its duration.
            own_seconds: by rank; the step is ignored if one is 0, which means unknown.
            num_tokens: work by rank; empty if it is the same for all.
        """
        if not min(own_seconds):
            return []
        self._num_seen += 1
        if self._num_seen <= WARM_UP_STEPS:
            return []
        self._sums += [own_seconds, num_tokens or [1] * len(own_seconds)]
        self._seconds += step_seconds
        self._num_steps += 1
        if self._seconds < max(_MIN_WINDOW_SECONDS, self._replace_seconds / _NUM_WINDOWS):
            return []
        slow = self._slow_nodes()
        found = [self._follow(host, slow.get(host)) for host in sorted({*slow, *self._episodes})]
        self._sums = np.zeros_like(self._sums)
        self._seconds = 0.0
        self._num_steps = 0
        return [each for each in found if each]

    def _expected(self) -> NDArray[np.float64]:
        """Own time that each rank would have taken in this window, if it were healthy."""
        own, tokens = self._sums
        self._fastest = np.minimum(self._fastest, own / self._num_steps)
        growth = statistics.median_low((own / self._fastest).tolist())
        expected: NDArray[np.float64] = own.copy()
        for peers in self._peers.values():
            typical = sorted(peers, key=own.__getitem__)[(len(peers) - 1) // 2]
            if len(peers) > 1:
                # Attention is quadratic, so more tokens excuse up to the square of their ratio.
                excuse = np.maximum(1.0, tokens[peers] / max(1.0, tokens[typical])) ** 2
                expected[peers] = own[typical] * excuse
            elif self._ranks[typical].is_steady:
                expected[typical] = self._fastest[typical] * growth
        return np.minimum(own, expected)

    def _slow_nodes(self) -> dict[str, _Window]:
        own = self._sums[0]
        expected = self._expected()
        # No step is shorter than the work of its busiest stage, so a stage with slack may be slow for free.
        slowdowns = self._seconds / np.maximum(self._seconds - (own - expected), expected.max())
        slow = sorted(np.flatnonzero(slowdowns >= MIN_SLOWDOWN).tolist(), key=slowdowns.__getitem__)
        return {
            self._ranks[rank].host: _Window(
                rank=rank, ratio=float(own[rank] / expected[rank]), slowdown=float(slowdowns[rank])
            )
            for rank in slow
        }

    def _follow(self, host: str, window: _Window | None) -> Straggler | None:
        episode = self._episodes.setdefault(host, _Episode())
        if window is None:
            episode.num_good += 1
            if not episode.num_alerts or episode.num_good >= MIN_WINDOWS:
                del self._episodes[host]
            return None
        # Ranks that take turns on the only node show a busy machine, not a straggler.
        is_other_rank = bool(episode.windows) and episode.windows[-1].rank != window.rank
        if is_other_rank and not episode.num_alerts and all(place.host == host for place in self._ranks):
            episode = self._episodes[host] = _Episode()
        episode.num_good = 0
        episode.seconds += self._seconds
        episode.windows.append(window)
        return self._finding(host, episode) if len(episode.windows) >= MIN_WINDOWS else None

    def _finding(self, host: str, episode: _Episode) -> Straggler | None:
        recent = list(episode.windows)[-MIN_WINDOWS:]
        slowdown = statistics.median(each.slowdown for each in recent)
        if episode.num_alerts == 0:
            is_severe = all(each.ratio >= SEVERE_RATIO for each in recent)
            is_due = is_severe or episode.seconds >= self._replace_seconds / 2
        else:
            lasting = statistics.median(each.slowdown for each in episode.windows)
            is_costly = min(slowdown, lasting) >= REPLACE_SLOWDOWN
            is_due = episode.num_alerts == 1 and is_costly and episode.seconds >= self._replace_seconds
        if not is_due:
            return None
        episode.num_alerts += 1
        return Straggler(
            rank=statistics.mode(each.rank for each in recent),
            host=host,
            slowdown=round(slowdown, 2),
            seconds=episode.seconds,
            replace=episode.num_alerts == 2,
        )
