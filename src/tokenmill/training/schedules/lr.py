"""Learning rate and weight decay schedules, as functions of consumed tokens.

    warm-up: 0 → peak  │  cosine or linear: peak → floor                         (one piece)
                       │  wsd: peak … peak, then linear or 1-√ decay → floor     (two pieces)

Counting tokens instead of steps makes a schedule independent of batch size and world size. Users configure a
schedule in steps (``ScheduleConfig``), from which pretraining builds a ``LearningRateSchedule``.
"""

import math
from dataclasses import dataclass, replace
from typing import Annotated, Literal, Protocol

from tokenmill.config.custom import Interface, blaming, name_of, source_of
from tokenmill.config.values import ByName, added, check_range
from tokenmill.errors import ConfigError
from tokenmill.training.schedules.batch import BatchSchedule

Shape = Literal["cosine", "linear", "wsd", "constant", "inverse_sqrt"]
_NUM_CHECKED_POINTS = 100
"""Number of points at which a custom shape is checked before training starts."""


class Decay(Protocol):
    """A custom learning rate curve after the warm-up: a frozen dataclass whose fields are its options."""

    def factor(self, done: float, warmup: float) -> float:
        """Return the learning rate as a multiple of the peak.

        ``done`` is the fraction of the run that is done, and ``warmup`` the fraction that the warm-up takes,
        so ``warmup`` ≤ ``done`` ≤ 1.
        """


DECAY = Interface(what="schedule", method="factor", parameters=("done", "warmup"))
CustomShape = Annotated[Decay, ByName(DECAY.find)]


@dataclass(frozen=True, kw_only=True)
class LearningRateSchedule:
    """A learning rate schedule, in tokens.

    Raises:
        ConfigError: a value is out of range for the run.
    """

    shape: Shape | Decay
    """The curve after the warm-up.

    It is cosine (arXiv:1608.03983), linear, wsd (warm-up, stable, decay; arXiv:2404.06395), constant,
    inverse_sqrt (√(warm-up / consumed); arXiv:1706.03762, section 5.3), or a custom shape.
    """
    peak: float
    """The learning rate at the end of the warm-up."""
    warmup_tokens: int
    """Tokens of linear warm-up."""
    total_tokens: int
    """Tokens of the whole run."""
    min_ratio: float = 0.1
    """The final learning rate as a fraction of the peak, for cosine, linear and wsd."""
    decay_fraction: float = 0.2
    """Final fraction of the run in which wsd decays."""
    decay_shape: Literal["linear", "sqrt", "cosine"] = "sqrt"
    """Shape of the wsd decay: linear, 1-√ (arXiv:2405.18392, section 3) or cosine."""
    decay_end_tokens: int = 0
    """Consumed tokens at which the decay ends, which may be after the run. 0 means ``total_tokens``."""
    from_zero: bool = False
    """Whether a step uses the learning rate at its first token, instead of at its last."""

    def __post_init__(self) -> None:
        check_range(self, "peak", above=0)
        check_range(self, "min_ratio", at_least=0, at_most=1)
        check_range(self, "decay_fraction", above=0, at_most=1)
        if not 0 <= self.warmup_tokens <= self.total_tokens:
            raise ConfigError(
                "the learning rate warm-up does not fit into the run",
                where="warmup_tokens",
                expected=f"a value from 0 to total_tokens={self.total_tokens}",
                got=str(self.warmup_tokens),
            )
        if self.shape == "inverse_sqrt" and not self.warmup_tokens:
            raise ConfigError(
                "the inverse_sqrt schedule needs a warm-up, whose length sets the speed of its decay",
                where="schedule",
                expected="a warm-up of one step or more",
                fix="--warmup-steps 100",
            )
        if not isinstance(self.shape, str):
            self._check_custom_shape(self.shape)

    def _check_custom_shape(self, shape: Decay) -> None:
        """Evaluate a custom shape across the run, and raise ConfigError if it is invalid or always 0."""
        points = (
            math.ceil(self.decay_end * point / _NUM_CHECKED_POINTS)
            for point in range(1, _NUM_CHECKED_POINTS + 1)
        )
        ratios = {tokens: _ratio(self, tokens) for tokens in points if tokens >= self.warmup_tokens}
        if len(ratios) > 1 and not any(ratios.values()):
            raise ConfigError(
                f"{name_of(shape)} gives a learning rate of 0 throughout",
                where=f"{source_of(shape.factor)}, warmup={self.warmup_tokens / self.decay_end:.6g}",
                fix="correct the method factor; if its result is a multiple of warmup, add a warm-up",
            )

    def rate_at(self, step: int, batches: BatchSchedule) -> float:
        """Return the learning rate of a step. Steps count from 1."""
        return learning_rate(self, batches.consumed_tokens(step - 1 if self.from_zero else step))

    @property
    def decay_end(self) -> int:
        """Consumed tokens from which the learning rate stays at its final value."""
        return self.decay_end_tokens or self.total_tokens

    @property
    def decay_start(self) -> int:
        """Consumed tokens at which the learning rate begins to fall."""
        if self.shape != "wsd":
            return self.warmup_tokens
        return max(self.warmup_tokens, self.decay_end - round(self.decay_fraction * self.decay_end))

    def cool_down(self, start_tokens: int, decay_tokens: int) -> "LearningRateSchedule":
        """Return the schedule of a branch that starts to decay at a checkpoint of the stable phase.

        >>> trunk = LearningRateSchedule(shape="wsd", peak=1.0, warmup_tokens=10, total_tokens=1000)
        >>> branch = trunk.cool_down(400, 100)
        >>> branch.decay_start, branch.total_tokens
        (400, 500)

        Args:
            start_tokens: tokens that the checkpoint has consumed.
            decay_tokens: tokens of the branch.

        Raises:
            ConfigError: the schedule has no stable phase, or the checkpoint is outside it.
        """
        if self.shape != "wsd" or not self.warmup_tokens <= start_tokens <= self.decay_start:
            raise ConfigError(
                "a cool-down must begin in the stable part of a wsd schedule",
                where=str(self.shape),
                expected=f"a checkpoint between {self.warmup_tokens} and {self.decay_start} tokens",
                got=f"{start_tokens} tokens",
                fix="branch from a checkpoint of the stable part",
            )
        if decay_tokens < 1:
            raise ConfigError(
                "a cool-down must last at least one token", where="decay_tokens", got=str(decay_tokens)
            )
        total = start_tokens + decay_tokens
        return replace(self, total_tokens=total, decay_end_tokens=0, decay_fraction=decay_tokens / total)


@dataclass(frozen=True, kw_only=True)
class ScheduleConfig:
    """Learning rate schedule, in steps."""

    shape: Shape | CustomShape = "cosine"
    """cosine, linear, wsd, constant, inverse_sqrt, or a class as in ``{kind: mine.Rate, OPTION: VALUE}``."""
    peak_learning_rate: float = 1e-3
    """Learning rate at the end of the warm-up."""
    warmup_steps: int = 10
    """Steps of linear warm-up."""
    min_ratio: float = 0.1
    """Final learning rate as a fraction of the peak, for cosine, linear and wsd."""
    decay_fraction: float = 0.2
    """Final fraction of the run in which wsd decays."""
    decay_steps: int = 0
    """Number of final steps in which wsd decays. 0 uses ``decay_fraction``.

    A cool-down is a branch (``start: state``) that ends this many steps after its checkpoint.
    """
    decay_shape: Literal["linear", "sqrt", "cosine"] = "sqrt"
    """Shape of the wsd decay."""
    decay_end_step: int = added(0)
    """The step at which the decay ends. After it, the learning rate stays at its final value.

    It may exceed ``num_steps``, so that several stages share one schedule. 0 means ``num_steps``.
    """
    from_zero: bool = added(False)
    """Whether to count steps as nanotron and torch's ``LambdaLR`` do.

    Every learning rate then comes one step later, and the first step of a warm-up has a learning rate of 0.
    """


def interpolate(start: float, end: float, total_tokens: int, consumed_tokens: int) -> float:
    """Interpolate linearly from ``start`` to ``end`` over a run, then stay at ``end``.

    >>> interpolate(0.1, 0.3, 100, 50)
    0.2
    """
    done = min(1.0, consumed_tokens / total_tokens)
    return (1 - done) * start + done * end


def learning_rate(schedule: LearningRateSchedule, consumed_tokens: int) -> float:
    """Return the learning rate at ``consumed_tokens``."""
    if consumed_tokens < schedule.warmup_tokens:
        return schedule.peak * consumed_tokens / schedule.warmup_tokens
    return schedule.peak * _ratio(schedule, min(consumed_tokens, schedule.decay_end))


def _ratio(schedule: LearningRateSchedule, tokens: int) -> float:
    """Return the learning rate after the warm-up, as a fraction of the peak."""
    if not isinstance(schedule.shape, str):
        total = schedule.decay_end
        return _custom_ratio(schedule.shape, tokens / total, schedule.warmup_tokens / total)
    if schedule.shape == "constant":
        return 1.0
    if schedule.shape == "inverse_sqrt":
        return math.sqrt(schedule.warmup_tokens / tokens)
    # The other shapes fall from the peak to ``min_ratio`` between ``decay_start`` and ``decay_end``.
    start = schedule.decay_start
    length = schedule.decay_end - start
    decay_progress = 1.0 if length == 0 else max(0.0, (tokens - start) / length)
    shape = schedule.decay_shape if schedule.shape == "wsd" else schedule.shape
    if shape == "cosine":
        remaining_share = 0.5 * (1 + math.cos(math.pi * decay_progress))
    elif shape == "sqrt":
        remaining_share = 1 - math.sqrt(decay_progress)
    else:
        remaining_share = 1 - decay_progress
    return schedule.min_ratio + (1 - schedule.min_ratio) * remaining_share


def _custom_ratio(shape: Decay, done: float, warmup: float) -> float:
    """Call a custom shape twice, and check that it returns the same finite, non-negative factor."""
    during = f"done={done:.6g}, warmup={warmup:.6g}"
    with blaming(shape, during, ConfigError):
        first, second = (float(shape.factor(done, warmup)) for _ in range(2))
    if not 0 <= first < math.inf or first != second:
        raise ConfigError(
            f"{name_of(shape)} returns an invalid learning rate factor",
            where=f"{source_of(shape.factor)}, {during}",
            expected="a finite number of 0 or more, which depends on the arguments and options alone",
            got=str(first) if first == second or math.isnan(first) else f"{first}, and then {second}",
        )
    return first
