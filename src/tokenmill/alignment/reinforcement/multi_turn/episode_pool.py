"""Episodes that run at once, each in a thread, and whose turns one sampling loop answers.

    episode ──PolicyHandle.submit──▶ events ──take──▶ sampling loop ──deliver──▶ the episode's future

In lockstep only one episode runs at a time, in a fixed order, and only while nothing is being sampled. Then
the batches, and so the rounding, are the same in every run.
"""

import contextlib
import queue
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import NamedTuple, Protocol, Self

from tokenmill.alignment.examples import Answer
from tokenmill.alignment.reinforcement.multi_turn.trajectories import Trajectory

__all__: list[str] = []

_IDLE_SECONDS = 1.0
"""Longest wait for a turn, so that the other ranks of the model do not time out."""


class Turn(NamedTuple):
    """Ids to continue."""

    name: str
    """Seeds the draws."""
    ids: Sequence[int]
    max_new_tokens: int


class Sampler(Protocol):
    """A model that continues turns, which may join while others run."""

    def advance(self, new: Sequence[Turn]) -> dict[str, Answer]:
        """Add some turns and work for a moment; returns the answers that are complete, by name."""


class AbortedError(Exception):
    """The sampling has ended before the episode did."""


class PolicyHandle:
    """The handle by which episodes sample, from any thread.

    Attributes:
        is_closed: no further turn is answered.
    """

    def __init__(self, announce: Callable[[Turn], None]) -> None:
        self._announce = announce
        self._lock = threading.Lock()
        self._waiting: dict[str, Future[Answer]] = {}
        self.is_closed = False

    def submit(self, turn: Turn) -> Future[Answer]:
        """Ask for the answer to a turn with a name of its own; this or its result may raise AbortedError."""
        result: Future[Answer] = Future()
        result.set_running_or_notify_cancel()  # so a waiter that leaves cannot cancel it
        with self._lock:
            if self.is_closed:
                raise AbortedError
            self._waiting[turn.name] = result
        self._announce(turn)
        return result

    def answer(self, name: str, answer: Answer) -> None:
        """Complete a turn."""
        self._waiting.pop(name).set_result(answer)

    def close(self) -> None:
        """Abort all turns."""
        with self._lock:
            self.is_closed = True
        while self._waiting:
            self._waiting.popitem()[1].set_exception(AbortedError())


Play = Callable[[PolicyHandle], Trajectory]
"""An episode. It records the failures of custom code; what it raises ends the job."""


class EpisodePool:
    """A context manager, at whose end every episode has released its resources.

    Args:
        plays: the episodes.
        max_running: most of them that are open at once.
        is_lockstep: they advance in a fixed order; each may then wait for only one turn at a time.

    Attributes:
        results: trajectories of the episodes that have ended, by their numbers.
    """

    def __init__(self, plays: Sequence[Play], max_running: int, *, is_lockstep: bool) -> None:
        self._plays = plays
        self._max_running = max_running
        self._is_lockstep = is_lockstep
        self._events: queue.SimpleQueue[Turn | tuple[int, Trajectory] | BaseException] = queue.SimpleQueue()
        self._policy = PolicyHandle(self._events.put)
        self._threads: list[threading.Thread] = []
        self._asked: deque[str] = deque()
        self._answers: dict[str, Answer] = {}
        self.results: dict[int, Trajectory] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._policy.close()
        for thread in self._threads:
            thread.join()

    @property
    def is_done(self) -> bool:
        """Whether all episodes have ended."""
        return len(self.results) == len(self._plays)

    def deliver(self, answers: dict[str, Answer]) -> None:
        """Pass on the answers of some turns."""
        if self._is_lockstep:
            self._answers |= answers
            return
        for name, answer in answers.items():
            self._policy.answer(name, answer)

    def take(self, *, is_idle: bool, check: Callable[[], None]) -> list[Turn]:
        """Return the new turns; raises what an episode has raised.

        Args:
            is_idle: nothing is being sampled, so the call may wait.
            check: is called whenever an episode has failed.
        """
        if self._is_lockstep:
            return self._take_in_order(check) if is_idle else []
        while self._start_next():
            pass
        turns: list[Turn] = []
        with contextlib.suppress(queue.Empty):
            turns += self._receive(_IDLE_SECONDS if is_idle else 0, check)
            while True:
                turns += self._receive(0, check)
        return turns

    def _take_in_order(self, check: Callable[[], None]) -> list[Turn]:
        turns: list[Turn] = []
        while self._asked:
            name = self._asked.popleft()
            self._policy.answer(name, self._answers.pop(name))
            turns += self._receive(None, check)
        while self._start_next():
            turns += self._receive(None, check)
        self._asked.extend(turn.name for turn in turns)
        return turns

    def _receive(self, seconds: float | None, check: Callable[[], None]) -> list[Turn]:
        event = self._events.get(timeout=seconds)
        if isinstance(event, BaseException):
            raise event
        if isinstance(event, Turn):
            return [event]
        number, trajectory = event
        self.results[number] = trajectory
        if trajectory.episode.has_failed:
            check()
        return []

    def _start_next(self) -> bool:
        number = len(self._threads)
        if number == len(self._plays) or number - len(self.results) >= self._max_running:
            return False
        thread = threading.Thread(target=self._run, args=(number,), name="episode", daemon=True)
        thread.start()
        self._threads.append(thread)
        return True

    def _run(self, number: int) -> None:
        try:
            self._events.put((number, self._plays[number](self._policy)))
        except BaseException as error:  # the sampling loop raises it
            self._events.put(error)
