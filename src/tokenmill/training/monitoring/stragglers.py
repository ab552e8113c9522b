"""Detect stragglers: ranks for which the other ranks wait, step after step.

``Watch`` feeds the detector on rank 0. Step times cannot reveal a straggler, since all ranks finish a step
together. A rank's *own time* can, which is the time that it works without waiting (``parallel.own_time``).
Own times are averaged over short windows. A rank is compared with the median rank of its *role*, such as its
pipeline stage, so whatever slows all ranks cancels out. A rank that is alone in its role is compared with its
own fastest window, scaled by the change of the other ranks.

    slowdown = step time / (step time - the rank's excess of own time)

An *episode* is a series of windows in which some rank of one node slows the steps. It yields at most two
alerts: one that names the straggler, and one that advises replacing the node.
"""

import statistics
from collections import defaultdict, deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

WARM_UP_STEPS = 3
"""Number of initial steps that are ignored, because they compile, allocate and fill caches."""
MIN_SLOWDOWN = 1.1
"""Smallest slowdown of the steps at which a rank counts as slow in a window."""
REPLACE_SLOWDOWN = 1.25
"""Slowdown from which a node should be replaced. A fifth of the time is then lost."""
SEVERE_RATIO = 3.0
"""A rank is a severe straggler if its working time is this multiple of the expected time.

It is then reported after only ``MIN_WINDOWS`` windows. A rank that merely shares a core for a while reaches
2.
"""
MIN_WINDOWS = 3
"""Number of slow windows before a straggler can be reported.

As many consecutive good windows end an episode that has been reported. One ends any other episode.
"""
_NUM_WINDOWS = 100
_MIN_WINDOW_SECONDS = 1.0


@dataclass(frozen=True, kw_only=True)
class RankRole:
    """A rank's node and its kind of work, which determine the ranks that it is compared with."""

    host: str
    role: Hashable
    """A value that is equal for ranks that do the same work."""
    is_steady: bool = True
    """Whether the rank's share of the work is constant over time. With sharded experts it is not."""


@dataclass(frozen=True, kw_only=True)
class Straggler:
    """A slow rank that should be reported."""

    rank: int
    host: str
    slowdown: float
    """The current step time divided by the step time without this straggler."""
    seconds: float
    """Seconds for which the node has been slow so far."""
    replace: bool
    """Whether the slowdown is so long and so costly that the node should be replaced."""


@dataclass(frozen=True, kw_only=True)
class _Window:
    """The slowest rank of a node in one window."""

    rank: int
    ratio: float
    """The rank's working time divided by its expected working time."""
    slowdown: float


@dataclass(kw_only=True)
class _Episode:
    """A series of windows in which some rank of one node has slowed the steps."""

    windows: deque[_Window] = field(default_factory=lambda: deque(maxlen=_NUM_WINDOWS))
    seconds: float = 0.0
    num_good: int = 0
    """Number of windows since the last slow window."""
    num_alerts: int = 0


class StragglerDetector:
    """Finds stragglers in the working times of all ranks, and reports each episode at most twice.

    Args:
        ranks: the node and role of each rank, in rank order.
        replace_seconds: length of an episode after which its node should be replaced. A severe straggler is
            first reported after a few hundredths of this time, and a mild one after half of it.
    """

    def __init__(self, ranks: Sequence[RankRole], replace_seconds: float) -> None:
        self._ranks = ranks
        self._replace_seconds = replace_seconds
        self._peers: dict[Hashable, list[int]] = defaultdict(list)  # the ranks of each role
        for rank, rank_role in enumerate(ranks):
            self._peers[rank_role.role].append(rank)
        self._num_seen = 0
        # The totals of the current window.
        self._sums = np.zeros((2, len(ranks)))  # each rank's own seconds and tokens
        self._seconds = 0.0
        self._num_steps = 0
        self._fastest = np.full(len(ranks), np.inf)  # each rank's lowest own seconds per step in any window
        self._episodes: dict[str, _Episode] = {}

    def add(
        self, step_seconds: float, own_seconds: Sequence[float], num_tokens: Sequence[int] = ()
    ) -> list[Straggler]:
        """Record a step, and return the stragglers that should be reported now.

        Args:
            step_seconds: the step's duration.
            own_seconds: each rank's working time. 0 means unknown, and then the step is ignored.
            num_tokens: each rank's number of tokens. Empty if it is the same for all ranks.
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
        # The window is complete: update each node's episode, and start the next window.
        slow_by_host = self._slow_nodes()
        alerts = [
            self._follow(host, slow_by_host.get(host)) for host in sorted({*slow_by_host, *self._episodes})
        ]
        self._sums = np.zeros_like(self._sums)
        self._seconds = 0.0
        self._num_steps = 0
        return [straggler for straggler in alerts if straggler]

    def _expected_own_seconds(self) -> NDArray[np.float64]:
        """Return the own time that each rank would have taken in this window if it were healthy."""
        own_seconds, tokens = self._sums
        self._fastest = np.minimum(self._fastest, own_seconds / self._num_steps)
        # How many of its fastest steps the median rank could have done in its own time of this window.
        typical_factor = statistics.median_low((own_seconds / self._fastest).tolist())
        expected: NDArray[np.float64] = own_seconds.copy()
        for peers in self._peers.values():
            median_rank = sorted(peers, key=own_seconds.__getitem__)[(len(peers) - 1) // 2]
            if len(peers) > 1:
                # Attention is quadratic, so a rank with more tokens may take longer by the square of the
                # ratio.
                allowance = np.maximum(1.0, tokens[peers] / max(1.0, tokens[median_rank])) ** 2
                expected[peers] = own_seconds[median_rank] * allowance
            elif self._ranks[median_rank].is_steady:  # alone in its role, so compared with its own past
                expected[median_rank] = self._fastest[median_rank] * typical_factor
        return np.minimum(own_seconds, expected)

    def _slow_nodes(self) -> dict[str, _Window]:
        """Return the slowest rank of each node that has slowed the steps of this window, by host."""
        own_seconds = self._sums[0]
        expected = self._expected_own_seconds()
        # No step is shorter than the work of its busiest stage, so a slow stage that has slack costs nothing.
        healthy_seconds = np.maximum(self._seconds - (own_seconds - expected), expected.max())
        slowdowns = self._seconds / healthy_seconds
        # Sorted by slowdown, so that the slowest rank of a node overwrites its other ranks below.
        slow_ranks = sorted(np.flatnonzero(slowdowns >= MIN_SLOWDOWN).tolist(), key=slowdowns.__getitem__)
        return {
            self._ranks[rank].host: _Window(
                rank=rank, ratio=float(own_seconds[rank] / expected[rank]), slowdown=float(slowdowns[rank])
            )
            for rank in slow_ranks
        }

    def _follow(self, host: str, window: _Window | None) -> Straggler | None:
        """Update a node's episode with a window, and return an alert if one is due.

        ``window`` is None if the node was not slow in it.
        """
        episode = self._episodes.setdefault(host, _Episode())
        if window is None:
            episode.num_good += 1
            if not episode.num_alerts or episode.num_good >= MIN_WINDOWS:
                del self._episodes[host]
            return None
        # If the ranks of a single-node job take turns being slow, the machine is busy and there is no
        # straggler.
        is_other_rank = bool(episode.windows) and episode.windows[-1].rank != window.rank
        if (
            is_other_rank
            and not episode.num_alerts
            and all(rank_role.host == host for rank_role in self._ranks)
        ):
            episode = self._episodes[host] = _Episode()
        episode.num_good = 0
        episode.seconds += self._seconds
        episode.windows.append(window)
        return self._next_alert(host, episode) if len(episode.windows) >= MIN_WINDOWS else None

    def _next_alert(self, host: str, episode: _Episode) -> Straggler | None:
        """Return the episode's first or second alert if it is due, and otherwise None."""
        recent = list(episode.windows)[-MIN_WINDOWS:]
        slowdown = statistics.median(window.slowdown for window in recent)
        if episode.num_alerts == 0:
            is_severe = all(window.ratio >= SEVERE_RATIO for window in recent)
            is_due = is_severe or episode.seconds >= self._replace_seconds / 2
        else:
            episode_slowdown = statistics.median(window.slowdown for window in episode.windows)
            is_costly = min(slowdown, episode_slowdown) >= REPLACE_SLOWDOWN
            is_due = episode.num_alerts == 1 and is_costly and episode.seconds >= self._replace_seconds
        if not is_due:
            return None
        episode.num_alerts += 1
        return Straggler(
            rank=statistics.mode(window.rank for window in recent),
            host=host,
            slowdown=round(slowdown, 2),
            seconds=episode.seconds,
            replace=episode.num_alerts == 2,
        )
