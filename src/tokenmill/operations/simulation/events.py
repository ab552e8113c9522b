"""The building blocks of the simulation: a discrete-event clock, and a fast set of free shards."""

import heapq
import itertools
import math
from collections.abc import Callable


class Events:
    """A clock that jumps from event to event.

    >>> events, seen = Events(), []
    >>> events.at(2.0, lambda: seen.append(events.now))
    >>> events.at(1.0, lambda: events.after(0.5, lambda: seen.append(events.now)))
    >>> events.run_until(3.0)
    >>> seen, events.now
    ([1.5, 2.0], 3.0)
    """

    def __init__(self) -> None:
        self.now = 0.0
        self._heap: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()

    def at(self, seconds: float, action: Callable[[], object]) -> None:
        """Schedule an action at an absolute time. Actions with equal times run in the order of scheduling."""
        if seconds < math.inf:
            heapq.heappush(self._heap, (max(seconds, self.now), next(self._order), action))

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        """Schedule an action after a delay."""
        self.at(self.now + seconds, action)

    def run_until(self, seconds: float) -> None:
        """Run all events up to a time, and advance the clock to it."""
        while self._heap and self._heap[0][0] <= seconds:
            self.now, _, action = heapq.heappop(self._heap)
            action()
        self.now = seconds


class Unclaimed:
    """A set of free indices, with a cyclic search for the next free one.

    A disjoint-set forest with path halving: claiming all of them takes nearly linear time.

    >>> free = Unclaimed([True, False, True])
    >>> free.claim(1), free.claim(1), free.claim(1)
    (2, 0, None)
    """

    def __init__(self, free: list[bool]) -> None:
        self._size = len(free)
        # A free index points to itself, and a claimed one to a higher index. The extra last entry marks the
        # end.
        self._jump = list(range(self._size + 1))
        self.left = self._size
        for number, is_free in enumerate(free):
            if not is_free:
                self.take(number)

    def take(self, number: int) -> bool:
        """Claim a given index. Returns False if it is no longer free."""
        if self._jump[number] != number:
            return False
        self._jump[number] = number + 1
        self.left -= 1
        return True

    def claim(self, start: int) -> int | None:
        """Claim and return the next free index from ``start`` on, or None if there is none."""
        if not self.left:
            return None
        number = self._next(start)
        if number == self._size:  # nothing is free up to the end, so wrap around
            number = self._next(0)
        self.take(number)
        return number

    def _next(self, number: int) -> int:
        """Return the first free index from ``number`` on, or the size of the set if there is none."""
        jump = self._jump
        while jump[number] != number:
            grandparent = jump[jump[number]]
            jump[number] = grandparent
            number = grandparent
        return number
