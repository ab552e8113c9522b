"""Run episodes concurrently, one thread each, while a single sampling loop answers their turns.

A *turn* is one request of an episode for a reply from the policy. The sampling loop in
``reinforcement.episodes`` takes new turns from the pool and delivers their answers:

    episode ──PolicyHandle.submit──▶ events ──take──▶ sampling loop ──deliver──▶ the episode's future

In *lockstep* mode only one episode runs at a time, in a fixed order, and only while nothing is being sampled.
The sampling batches, and therefore the floating-point rounding, are then the same in every run.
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

_IDLE_SECONDS = 1.0
"""Maximum wait for a new turn, so that the model's other ranks do not time out meanwhile."""


class Turn(NamedTuple):
    """An episode's request that the policy continue a sequence of token ids."""

    name: str
    """Unique name of the turn, which also seeds its sampling."""
    ids: Sequence[int]
    max_new_tokens: int


class Sampler(Protocol):
    """A model that samples the answers to turns, with continuous batching."""

    def advance(self, new: Sequence[Turn]) -> dict[str, Answer]:
        """Add the ``new`` turns, sample briefly, and return the completed answers by turn name."""


class AbortedError(Exception):
    """Sampling ended before the episode did."""


class PolicyHandle:
    """The thread-safe handle through which episodes sample from the policy.

    Args:
        announce: called with each submitted turn, to pass it to the sampling loop.

    Attributes:
        is_closed: whether sampling has ended, so that no further turn is answered.
    """

    def __init__(self, announce: Callable[[Turn], None]) -> None:
        self._announce = announce
        self._lock = threading.Lock()
        self._waiting: dict[str, Future[Answer]] = {}
        self.is_closed = False

    def submit(self, turn: Turn) -> Future[Answer]:
        """Queue a turn for sampling, and return the future of its answer.

        The turn's name must be unique. If sampling has ended, this method or the future raises AbortedError.
        """
        result: Future[Answer] = Future()
        result.set_running_or_notify_cancel()  # so a waiter that leaves cannot cancel it
        with self._lock:
            if self.is_closed:
                raise AbortedError
            self._waiting[turn.name] = result
        self._announce(turn)
        return result

    def answer(self, name: str, answer: Answer) -> None:
        """Pass ``answer`` to the episode that waits for the turn ``name``."""
        self._waiting.pop(name).set_result(answer)

    def close(self) -> None:
        """Fail all waiting turns with AbortedError, and refuse new ones."""
        with self._lock:
            self.is_closed = True
        while self._waiting:
            self._waiting.popitem()[1].set_exception(AbortedError())


Play = Callable[[PolicyHandle], Trajectory]
"""A function that plays one episode.

It records failures of custom code in the trajectory. An exception that it raises ends the job.
"""


class EpisodePool:
    """A context manager that runs episodes in threads and collects their turns for sampling.

    When the context exits, every episode has ended and released its resources.

    Args:
        plays: one function for each episode.
        max_running: maximum number of episodes in progress at the same time.
        is_lockstep: advance the episodes in a fixed order. An episode may then wait for only one turn at a
            time.

    Attributes:
        results: trajectories of the finished episodes, by index in ``plays``.
    """

    def __init__(self, plays: Sequence[Play], max_running: int, *, is_lockstep: bool) -> None:
        self._plays = plays
        self._max_running = max_running
        self._is_lockstep = is_lockstep
        # An event is a new turn, a finished episode's index and trajectory, or an episode's exception.
        self._events: queue.SimpleQueue[Turn | tuple[int, Trajectory] | BaseException] = queue.SimpleQueue()
        self._policy = PolicyHandle(self._events.put)
        self._threads: list[threading.Thread] = []
        # Only for lockstep: the names of the waiting turns in order, and their answers that are held back.
        self._waiting_turns: deque[str] = deque()
        self._held_answers: dict[str, Answer] = {}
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
        """Pass sampled answers, keyed by turn name, to the episodes that wait for them.

        In lockstep mode the answers are held back until ``take`` releases them in order.
        """
        if self._is_lockstep:
            self._held_answers |= answers
            return
        for name, answer in answers.items():
            self._policy.answer(name, answer)

    def take(self, *, is_idle: bool, check: Callable[[], None]) -> list[Turn]:
        """Start as many episodes as allowed, and return the turns that were submitted since the last call.

        An exception that an episode raised is re-raised here.

        Args:
            is_idle: whether nothing is being sampled, so that this call may block.
            check: called whenever an episode has failed.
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
        """Advance the waiting episodes and then new ones, one at a time, each to its next turn or its end."""
        turns: list[Turn] = []
        while self._waiting_turns:
            name = self._waiting_turns.popleft()
            self._policy.answer(name, self._held_answers.pop(name))
            turns += self._receive(None, check)
        while self._start_next():
            turns += self._receive(None, check)
        self._waiting_turns.extend(turn.name for turn in turns)
        return turns

    def _receive(self, seconds: float | None, check: Callable[[], None]) -> list[Turn]:
        """Handle the next event of an episode, and return its turn in a list if the event is a turn.

        Raises ``queue.Empty`` if no event arrives within ``seconds``. None waits without a limit.
        """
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
        """Start the next episode if one is left and ``max_running`` allows it. Return whether one started."""
        number = len(self._threads)
        if number == len(self._plays) or number - len(self.results) >= self._max_running:
            return False
        thread = threading.Thread(target=self._run, args=(number,), name="episode", daemon=True)
        thread.start()
        self._threads.append(thread)
        return True

    def _run(self, number: int) -> None:
        """Play episode ``number`` in this thread, and queue its trajectory or exception as an event."""
        try:
            self._events.put((number, self._plays[number](self._policy)))
        except BaseException as error:  # the sampling loop raises it
            self._events.put(error)
