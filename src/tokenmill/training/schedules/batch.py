"""Batch sizes that grow over a run: pure functions of consumed tokens, and so of the step.

    "0:256 10B:512 40B:1024"    256 sequences a step, from 10 billion tokens on 512, from 40 billion on 1024

A step has the batch size of the stage in which it begins, and its samples do not depend on the number of
ranks. A run that branches from another one, possibly with other batch sizes, starts at the first sample that
the parent run has not read.
"""

import itertools
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction

from tokenmill.errors import ConfigError

__all__ = ["BatchSchedule", "BatchStage", "StepSamples"]

_UNITS = {"K": 10**3, "M": 10**6, "B": 10**9, "T": 10**12}


def parse_tokens(text: str) -> int:
    """Parse a token count with an optional suffix K, M, B or T.

    >>> parse_tokens("1.5K")
    1500
    """
    return int(Fraction(text.rstrip("KMBT")) * _UNITS.get(text[-1], 1))


@dataclass(frozen=True, kw_only=True)
class BatchStage:
    """Part of a run with a constant batch size."""

    first_token: int
    """Consumed tokens at which it begins."""
    batch_size: int
    """Sequences per step over all ranks."""


@dataclass(frozen=True, kw_only=True)
class StepSamples:
    """The samples of one step."""

    first_sample: int
    """Global index of its first sample."""
    batch_size: int
    """Sequences over all ranks."""
    seq_len: int

    @property
    def consumed_tokens(self) -> int:
        """Tokens read when the step is done."""
        return (self.first_sample + self.batch_size) * self.seq_len


@dataclass(frozen=True, kw_only=True)
class BatchSchedule:
    """Batch sizes of all steps of a run.

    Raises:
        ConfigError: the stages do not begin at 0, are not in order, or a size is not positive.
    """

    stages: tuple[BatchStage, ...]
    """In order; the last has no end."""
    seq_len: int
    done_steps: int = 0
    """Steps done by the parent run."""
    done_tokens: int = 0
    """Tokens consumed by the parent run."""

    def __post_init__(self) -> None:
        starts = [stage.first_token for stage in self.stages]
        if not starts or starts[0] != 0 or any(a >= b for a, b in itertools.pairwise(starts)):
            raise ConfigError(
                "the stages of the batch size are not in order",
                where="batch_size",
                expected="the first from 0 tokens on, each later than the one before",
                got=str(starts),
            )
        sizes = [stage.batch_size for stage in self.stages]
        if min(sizes) < 1:
            raise ConfigError("a batch size is not positive", where="batch_size", got=str(sizes))

    @classmethod
    def parse(cls, text: str | int, *, seq_len: int) -> "BatchSchedule":
        """Parse the text form, or one size for the whole run.

        >>> schedule = BatchSchedule.parse("0:4 1K:8", seq_len=100)
        >>> [schedule.step(number).batch_size for number in (1, 3, 4)]
        [4, 4, 8]

        Raises:
            ConfigError: the text is malformed.
        """
        words = f"0:{text}".split() if ":" not in str(text) else str(text).split()
        stages = []
        for word in words:
            match = re.fullmatch(r"(\d+(?:\.\d+)?[KMBT]?):(\d+)", word)
            if match is None:
                raise ConfigError(
                    "invalid batch size schedule",
                    where=word,
                    expected="tokens:sequences, as in 0:256 10B:512, with K, M, B or T after tokens",
                    got=str(text),
                )
            stages.append(BatchStage(first_token=parse_tokens(match[1]), batch_size=int(match[2])))
        return cls(stages=tuple(stages), seq_len=seq_len)

    def text(self) -> str:
        """The text form, tokens without units.

        >>> BatchSchedule.parse("0:4 1K:8", seq_len=100).text()
        '0:4 1000:8'
        """
        return " ".join(f"{stage.first_token}:{stage.batch_size}" for stage in self.stages)

    def check_division(self, *, microbatch_size: int, dp: int) -> None:
        """Check that every batch splits into whole microbatches, equally many on each of ``dp`` ranks.

        Raises:
            ConfigError: a size does not divide.
        """
        unit = microbatch_size * dp
        for stage in self.stages:
            if stage.batch_size % unit:
                beginning = f" from {stage.first_token} tokens on" if len(self.stages) > 1 else ""
                raise ConfigError(
                    "a batch size does not divide into microbatches",
                    where=f"batch_size{beginning}",
                    expected=f"a multiple of microbatch_size · dp = {microbatch_size} · {dp} = {unit}",
                    got=str(stage.batch_size),
                    fix=f"--set jobs.JOB.config.batch_size={self.rounded(unit).argument()}, or "
                    "change microbatch_size or the number of data parallel ranks",
                )

    def rounded(self, unit: int) -> "BatchSchedule":
        """The schedule with every size rounded down to a multiple of ``unit``, but not to zero."""
        stages = (replace(stage, batch_size=max(1, stage.batch_size // unit) * unit) for stage in self.stages)
        return replace(self, stages=tuple(stages))

    def argument(self) -> str:
        """The value of ``batch_size`` in a shell command.

        >>> [BatchSchedule.parse(text, seq_len=100).rounded(3).argument() for text in (8, "0:2 1K:8")]
        ['6', "'0:3 1000:6'"]
        """
        return shlex.quote(self.text()) if self.stages[1:] else str(self.stages[0].batch_size)

    @property
    def begun_after(self) -> dict[str, int]:
        """Arguments of ``after``, for a checkpoint."""
        return {"step": self.done_steps, "consumed_tokens": self.done_tokens}

    def after(self, *, step: int = 0, consumed_tokens: int = 0) -> "BatchSchedule":
        """The schedule of a run that branches from a parent run after ``step`` steps.

        >>> consumed_tokens = BatchSchedule.parse(8, seq_len=100).consumed_tokens(20)
        >>> branch = BatchSchedule.parse(4, seq_len=100).after(step=20, consumed_tokens=consumed_tokens)
        >>> branch.step(21).first_sample, branch.consumed_tokens(21)
        (160, 16400)
        """
        return replace(self, done_steps=step, done_tokens=consumed_tokens)

    def consumed_tokens(self, step: int) -> int:
        """Tokens read over all ranks when a step is done.

        Only the parent run's total is known; it is spread over its steps in proportion to this schedule.
        """
        if step > self.done_steps:
            return self.step(step).consumed_tokens
        if step in (0, self.done_steps):
            return self.done_tokens if step else 0
        own = replace(self, done_steps=0, done_tokens=0)
        return own.consumed_tokens(step) * self.done_tokens // own.consumed_tokens(self.done_steps)

    @property
    def _first_sample(self) -> int:
        """First sample that the parent run has not read, rounded up if seq_len has changed."""
        return -(-self.done_tokens // self.seq_len)

    def step(self, number: int) -> StepSamples:
        """The samples of a step. Steps count from 1 and include those of the parent run."""
        assert number > self.done_steps
        first_sample, left = self._first_sample, number - self.done_steps - 1
        for stage, num_steps in self._lengths():
            if num_steps is None or left < num_steps:
                first_sample += left * stage.batch_size
                return StepSamples(
                    first_sample=first_sample, batch_size=stage.batch_size, seq_len=self.seq_len
                )
            first_sample, left = first_sample + num_steps * stage.batch_size, left - num_steps
        raise AssertionError("the last stage has no end")

    def num_steps(self, total_tokens: int) -> int:
        """Steps needed to consume ``total_tokens``, rounded up.

        >>> BatchSchedule.parse(4, seq_len=100).num_steps(1000)
        3
        """
        steps, tokens = self.done_steps, self._first_sample * self.seq_len
        for stage, in_stage in self._lengths():
            per_step = stage.batch_size * self.seq_len
            needed = max(0, -(-(total_tokens - tokens) // per_step))
            if in_stage is None or needed <= in_stage:
                return steps + needed
            steps, tokens = steps + in_stage, tokens + in_stage * per_step
        raise AssertionError("the last stage has no end")

    def _lengths(self) -> Sequence[tuple[BatchStage, int | None]]:
        """Stages with their step counts: 0 if the previous stage overshoots it, None for the last."""
        result: list[tuple[BatchStage, int | None]] = []
        tokens = self._first_sample * self.seq_len
        for stage, after in itertools.pairwise(self.stages):
            per_step = stage.batch_size * self.seq_len
            num_steps = max(0, -(-(after.first_token - tokens) // per_step))
            tokens += num_steps * per_step
            result.append((stage, num_steps))
        result.append((self.stages[-1], None))
        return result
