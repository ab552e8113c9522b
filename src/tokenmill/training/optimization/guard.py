"""Guard training against non-finite steps, outliers and loss spikes.

``GuardedOptimizer`` asks the guard for a verdict before each update:

    not finite ──► the step is skipped on all ranks; too many ──► TrainingError
    outlier    ──► the step is skipped, as by SkipStepAdamW of OLMo-core
    loss spike ──► roll back to the last checkpoint of ``checkpoint_every_steps``, and skip the data since
                   (PaLM, arXiv:2204.02311, section 5.1)

All ranks see the same loss and norm, so they agree without communicating.
"""

import math
import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from tokenmill.config.values import added, check_range
from tokenmill.errors import DivergenceError

Verdict = Literal["take", "skip", "roll_back"]
INSPECT_DATA = "inspect the data"
"""The last words of a divergence error's fix. Pretraining appends the commands that show the data."""
_MAX_NON_FINITE_SHARE = 0.02
"""The share of a run's steps that may be skipped as not finite, unless ``max_skipped_steps`` is more."""


@dataclass(frozen=True, kw_only=True)
class GuardConfig:
    """Tolerance for non-finite steps, outliers and loss spikes.

    Raises:
        ConfigError: a value is out of range.
    """

    max_skipped_steps: int = 5
    """Number of consecutive steps that may be skipped for a non-finite loss or gradient.

    One more fails the run. In total, this number or 2 % of the steps may be skipped, whichever is more. A run
    that ends with a model that is not finite fails too, unless this option is above its default.
    """
    outlier_deviations: float = added(0.0)
    """Skip a step whose loss or gradient norm is this many standard deviations above the recent mean.

    6 is a usual value, and 0 disables the check.
    """
    spike_factor: float = 0.0
    """A loss above this multiple of the recent median is a spike; 0 disables spike detection."""
    spike_window_steps: int = 64
    """Number of recent steps against which outliers and spikes are judged.

    None are detected until this many steps have run.
    """
    max_roll_backs: int = 3
    """Number of rollbacks after loss spikes that one attempt of the job may make. One more fails it."""

    def __post_init__(self) -> None:
        check_range(self, "max_skipped_steps", "outlier_deviations", "max_roll_backs", at_least=0)
        check_range(self, "spike_window_steps", above=0)
        if self.spike_factor != 0:  # 0 turns the check for spikes off
            check_range(self, "spike_factor", above=1)

    @property
    def may_end_diverged(self) -> bool:
        """Whether the user accepts a run whose last losses are not finite."""
        return self.max_skipped_steps > GuardConfig.max_skipped_steps


def divergence_error(what: str, *, step: int, got: str, ranks: Sequence[int] = ()) -> DivergenceError:
    """Return the error for a quantity that is not finite, such as "the loss"."""
    where = f"rank {', '.join(map(str, ranks))}" if ranks else "all ranks"
    return DivergenceError(
        f"{what} is not finite",
        where=f"step {step}, {where}",
        names_rank=True,
        expected="a finite number",
        got=got,
        fix="lower the learning rate: --set jobs.JOB.config.schedule.peak_learning_rate=RATE; "
        f"lengthen the warm-up, or {INSPECT_DATA}",
    )


class Guard:
    """Decides for each step whether to take it, skip it or roll back.

    Attributes:
        num_steps: the length of the run. While it is 0, only consecutive non-finite steps are limited.
        num_skipped: steps skipped so far, over the whole run.
        num_roll_backs: spikes in this attempt.
    """

    def __init__(self, config: GuardConfig) -> None:
        self._config = config
        self.num_steps = 0
        self._num_non_finite = 0
        self.num_skipped = 0
        self.num_roll_backs = 0
        self._in_a_row = 0  # consecutive steps that were not finite
        # For spikes: the losses of recent steps that were taken.
        self._losses: deque[float] = deque(maxlen=config.spike_window_steps)
        # For outliers: the loss and the gradient norm of recent steps.
        self._recent: deque[Sequence[float]] = deque(maxlen=config.spike_window_steps)

    def judge(self, *, step: int, loss: float, norm: float, ranks: Sequence[int] = ()) -> Verdict:
        """Return the verdict on a step, after its backward pass and before its update.

        Args:
            step: the step's number, from 1.
            loss: mean loss of the global batch.
            norm: norm of the gradient over all ranks.
            ranks: ranks whose local loss is not finite.

        Raises:
            TrainingError: too many bad steps.
        """
        if not (math.isfinite(loss) and math.isfinite(norm)):
            return self._skip(step, loss, ranks)
        self._in_a_row = 0
        if self._is_spike(loss):
            return self._roll_back(step, loss)
        if self._is_outlier(loss, norm):
            self.num_skipped += 1
            return "skip"
        self._losses.append(loss)
        return "take"

    def counters(self) -> dict[str, Any]:
        """Return the state for a checkpoint, so that a resumed run decides like an uninterrupted one."""
        counters: dict[str, Any] = {
            "num_skipped": self.num_skipped,
            "in_a_row": self._in_a_row,
            "losses": list(self._losses) if self._config.spike_factor else [],
        }
        if self._num_non_finite:
            counters["num_non_finite"] = self._num_non_finite
        if self._config.outlier_deviations:
            counters["recent"] = list(self._recent)
        return counters

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Load the state that ``counters`` returned."""
        self.num_skipped = int(counters["num_skipped"])
        self._in_a_row = int(counters["in_a_row"])
        self._num_non_finite = int(counters.get("num_non_finite", 0))
        self._losses.clear()
        self._losses.extend(counters["losses"])
        self._recent.clear()
        self._recent.extend(counters.get("recent", ()))

    def _is_outlier(self, *values: float) -> bool:
        """Add a step's loss and norm to the recent window, and return whether either is an outlier.

        Outliers enter the window too, so that a lasting change skips only a few steps.
        """
        max_deviations = self._config.outlier_deviations
        if not max_deviations:
            return False
        # The history of the loss and that of the norm. There is none until the window is full.
        is_window_full = len(self._recent) == self._recent.maxlen
        histories = list(zip(*self._recent, strict=True)) if is_window_full else []
        self._recent.append(list(values))
        for value, history in zip(values, histories, strict=False):
            mean = statistics.fmean(history)
            std = math.sqrt(statistics.fmean((x - mean) ** 2 for x in history))
            if value > mean + max_deviations * std:
                return True
        return False

    def _skip(self, step: int, loss: float, ranks: Sequence[int]) -> Verdict:
        """Skip a step that is not finite, or raise DivergenceError after too many."""
        self.num_skipped += 1
        self._num_non_finite += 1
        self._in_a_row += 1
        config = self._config
        max_total = max(config.max_skipped_steps, _MAX_NON_FINITE_SHARE * self.num_steps)
        # One bad step may be due to its batch. Two at the end of the run indicate broken weights.
        ends_diverged = step == self.num_steps and self._in_a_row >= min(2, self.num_steps)
        if self._in_a_row > config.max_skipped_steps:
            got = f"{self._in_a_row} such steps in a row"
        elif self.num_steps and self._num_non_finite > max_total:
            got = f"{self._num_non_finite} such steps in a run of {self.num_steps}"
        elif ends_diverged and not config.may_end_diverged:
            got = f"{self._in_a_row} such steps at the end of the run"
        else:
            return "skip"
        what = "the gradient" if math.isfinite(loss) else "the loss"
        raise divergence_error(what, step=step, got=got, ranks=ranks)

    def _is_spike(self, loss: float) -> bool:
        config = self._config
        if not config.spike_factor or len(self._losses) < config.spike_window_steps:
            return False
        return loss > self._spike_limit()

    def _spike_limit(self) -> float:
        """Return the loss above which a step counts as a spike.

        Custom losses can make the median negative. The limit is then the same distance above it as for a
        positive median of that size.
        """
        median = statistics.median(self._losses)
        factor = self._config.spike_factor
        return median * (factor if median >= 0 else 2 - factor)

    def _roll_back(self, step: int, loss: float) -> Verdict:
        """Roll back after a loss spike, or raise DivergenceError after too many rollbacks."""
        self.num_roll_backs += 1
        if self.num_roll_backs <= self._config.max_roll_backs:
            return "roll_back"
        raise DivergenceError(
            "the loss keeps spiking",
            where=f"step {step}, all ranks",
            names_rank=True,
            expected=f"at most {self._spike_limit():.4f}, by spike_factor={self._config.spike_factor:g}",
            got=f"{loss:.4f}, after {self._config.max_roll_backs} rollbacks",
            fix="lower the learning rate: --set jobs.JOB.config.schedule.peak_learning_rate=RATE; "
            f"or {INSPECT_DATA}",
        )
