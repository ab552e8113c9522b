"""Pause speculative decoding while it is slower than plain decoding.

    drafting ──the credit is used up──▶ paused ──after 16 to 512 steps──▶ drafting, with a new credit

``Batcher`` reports the time and the tokens of every step. A step with draft tokens earns the time that plain
decoding would have needed for its tokens, and pays its own time. The balance is the *credit*. A good draft
builds up enough credit to survive a run of rejected tokens, and a useless draft loses only the initial credit
before the next pause.

The time of a step is taken as the mean of the last few steps of the same size, without the slowest ones. A
single slow step, such as one that captures a CUDA graph, therefore changes nothing. A median would not do on
a busy machine, where many steps wait for a whole time slice of another process.
"""

import functools
import math
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Literal, NamedTuple

Clock = Callable[[], float] | Literal["auto"] | None
"""The option ``clock`` of ``Batcher``: a function that returns seconds, "auto", or None for no pauses."""

# The credit is counted in steps of plain decoding.
INITIAL_CREDIT = 4.0
MAX_CREDIT = 16.0
"""The limit keeps earlier gains from paying for a long stretch of slow drafting."""
FIRST_PAUSE_STEPS = 64
MIN_PAUSE_STEPS = 16
"""The pause of a draft that has reached ``MAX_CREDIT`` since its last pause, and may well pay off again."""
MAX_PAUSE_STEPS = 512
"""Any other pause is twice as long as the previous one, up to this limit."""
PLAIN_EVERY_STEPS = 32
"""While drafting, one plain step follows this many steps, because plain decoding slows as sequences grow."""
# Steps are compared once they have been timed this often. Drafted steps need fewer, as each may be a loss.
_MIN_PLAIN_TIMINGS = 4
_MIN_DRAFTED_TIMINGS = 2
_MAX_TIMINGS = 8
_CLASSES_PER_DOUBLING = 4
_MIN_DRAFTED_COST = 1.05
"""A step that verifies draft tokens counts as at least this many plain steps.

Noise in the times can then never make a draft look useful if its tokens are all rejected.
"""


class StepTiming(NamedTuple):
    """The time and the tokens of a step in which all sequences were decoding."""

    seconds: float
    num_sequences: int
    num_proposed: int
    """The number of draft tokens of all sequences."""
    num_accepted: int


class DraftThrottle:
    """Decides, from the times of earlier steps, whether the next step uses draft tokens.

    Attributes:
        is_drafting: the decision for the next step.
    """

    def __init__(self) -> None:
        self.is_drafting = True
        self._credit = INITIAL_CREDIT
        self._next_pause_steps = FIRST_PAUSE_STEPS
        self._pause_steps_left = 0
        self._steps_since_plain = 0
        new_timings = functools.partial(deque[float], maxlen=_MAX_TIMINGS)
        # The latest times by the size class of the batch, and for drafting also by that of the draft tokens.
        self._plain_seconds = defaultdict[int, deque[float]](new_timings)
        self._drafted_seconds = defaultdict[tuple[int, int], deque[float]](new_timings)

    def record(self, step: StepTiming | None) -> None:
        """Take the timing of a step, and decide on the next step.

        ``step`` is None for a step with a prefill chunk, whose time says nothing about decoding.
        """
        self._pause_steps_left = max(self._pause_steps_left - 1, 0)
        needs_plain_timing = False
        if step is not None:
            plain_seconds = self._plain_seconds[_size_class(step.num_sequences)]
            # The number of plain steps that give as many tokens as this step.
            num_plain_steps = 1 + step.num_accepted / step.num_sequences
            if self.is_drafting:
                self._update_credit(step, num_plain_steps, plain_seconds)
                self._steps_since_plain += 1
            else:
                plain_seconds.append(step.seconds / num_plain_steps)
                self._steps_since_plain = 0
            is_outdated = self._steps_since_plain >= PLAIN_EVERY_STEPS
            needs_plain_timing = is_outdated or len(plain_seconds) < _MIN_PLAIN_TIMINGS
        self.is_drafting = not self._pause_steps_left and not needs_plain_timing

    def _update_credit(self, step: StepTiming, num_plain_steps: float, plain_seconds: deque[float]) -> None:
        """Add the gain or loss of a drafted step to the credit, and start a pause if none is left."""
        sizes = _size_class(step.num_sequences), _size_class(step.num_proposed)
        drafted_seconds = self._drafted_seconds[sizes]
        drafted_seconds.append(step.seconds)
        if len(plain_seconds) < _MIN_PLAIN_TIMINGS or len(drafted_seconds) < _MIN_DRAFTED_TIMINGS:
            return
        plain_mean = _trimmed_mean(plain_seconds)
        if not plain_mean:  # the clock is too coarse to compare these steps
            return
        cost = _trimmed_mean(drafted_seconds) / plain_mean
        self._credit += num_plain_steps - max(cost, _MIN_DRAFTED_COST if step.num_proposed else 1.0)
        if self._credit >= MAX_CREDIT:
            self._credit = MAX_CREDIT
            self._next_pause_steps = MIN_PAUSE_STEPS
        elif self._credit < 0:
            self._pause_steps_left = self._next_pause_steps
            self._next_pause_steps = min(2 * self._next_pause_steps, MAX_PAUSE_STEPS)
            self._credit = INITIAL_CREDIT
            self._drafted_seconds.clear()  # these times will be outdated after the pause


def _trimmed_mean(seconds: deque[float]) -> float:
    """Return the mean of two or more times without the largest quarter of them, rounded up.

    >>> _trimmed_mean(deque([1.0, 50.0, 2.0]))
    1.5
    """
    kept = sorted(seconds)[: 3 * len(seconds) // 4]
    return sum(kept) / len(kept)


def _size_class(count: int) -> int:
    """Return a number that is equal for counts that are so close that their steps take about as long.

    >>> [_size_class(count) for count in (0, 1, 2, 3, 4, 100, 105)]
    [0, 4, 6, 8, 9, 27, 27]
    """
    return round(_CLASSES_PER_DOUBLING * math.log2(count + 1))
