"""Batch size schedules: batch sizes that change over a training run, as a function of consumed tokens.

    "0:256 10B:512 40B:1024"    256 sequences a step, from 10 billion tokens on 512, from 40 billion on 1024

A stage is a part of the run with one batch size. A step has the batch size of the stage in which it begins,
and its samples do not depend on the number of ranks. A run that branches from a parent run, possibly with
other batch sizes, starts at the first sample that the parent has not read.
"""

import itertools
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction

from tokenmill.errors import ConfigError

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
    """The number of consumed tokens at which the stage begins."""
    batch_size: int
    """Sequences per step over all ranks."""


@dataclass(frozen=True, kw_only=True)
class StepSamples:
    """The samples of one step."""

    first_sample: int
    """Global index of the step's first sample."""
    batch_size: int
    """Number of sequences in the step, over all ranks."""
    seq_len: int

    @property
    def consumed_tokens(self) -> int:
        """Total number of tokens that the run has read when this step is done."""
        return (self.first_sample + self.batch_size) * self.seq_len


@dataclass(frozen=True, kw_only=True)
class BatchSchedule:
    """Batch sizes of all steps of a run.

    Raises:
        ConfigError: the stages do not begin at 0, are not in order, or a size is not positive.
    """

    stages: tuple[BatchStage, ...]
    """The stages in order. The last stage has no end."""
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
                expected="a first stage at 0 tokens, and each further stage later than the one before",
                got=str(starts),
            )
        sizes = [stage.batch_size for stage in self.stages]
        if min(sizes) < 1:
            raise ConfigError("a batch size is not positive", where="batch_size", got=str(sizes))

    @classmethod
    def parse(cls, text: str | int, *, seq_len: int) -> "BatchSchedule":
        """Parse a schedule such as ``0:256 10B:512``, or a single batch size for the whole run.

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
        """Return the schedule as text that ``parse`` reads, with token counts written out.

        >>> BatchSchedule.parse("0:4 1K:8", seq_len=100).text()
        '0:4 1000:8'
        """
        return " ".join(f"{stage.first_token}:{stage.batch_size}" for stage in self.stages)

    def check_division(self, *, microbatch_size: int) -> None:
        """Check that every batch splits into whole microbatches.

        Raises:
            ConfigError: a size does not divide.
        """
        common_divisor = math.gcd(*(stage.batch_size for stage in self.stages))
        for stage in self.stages:
            if stage.batch_size % microbatch_size:
                beginning = f" from {stage.first_token} tokens on" if len(self.stages) > 1 else ""
                smaller = max(size for size in range(1, microbatch_size) if common_divisor % size == 0)
                raise ConfigError(
                    "a batch size does not divide into microbatches",
                    where=f"batch_size{beginning}",
                    expected=f"a multiple of microbatch_size = {microbatch_size}",
                    got=str(stage.batch_size),
                    fix=f"--set jobs.JOB.config.microbatch_size={smaller}",
                )

    @property
    def begun_after(self) -> dict[str, int]:
        """The step and token count at which this run branched from its parent, as arguments of ``after``.

        Checkpoints store these values.
        """
        return {"step": self.done_steps, "consumed_tokens": self.done_tokens}

    def after(self, *, step: int = 0, consumed_tokens: int = 0) -> "BatchSchedule":
        """Return the schedule of a run that branches from a parent run after ``step`` steps.

        >>> consumed_tokens = BatchSchedule.parse(8, seq_len=100).consumed_tokens(20)
        >>> branch = BatchSchedule.parse(4, seq_len=100).after(step=20, consumed_tokens=consumed_tokens)
        >>> branch.step(21).first_sample, branch.consumed_tokens(21)
        (160, 16400)
        """
        return replace(self, done_steps=step, done_tokens=consumed_tokens)

    def consumed_tokens(self, step: int) -> int:
        """Return the total number of tokens that all ranks have read when ``step`` is done.

        For the steps of a parent run, only the total is known. It is spread over them in proportion to this
        schedule.
        """
        if step > self.done_steps:
            return self.step(step).consumed_tokens
        if step == 0:
            return 0
        if step == self.done_steps:
            return self.done_tokens
        unbranched = replace(self, done_steps=0, done_tokens=0)
        tokens_at_step = unbranched.consumed_tokens(step)
        return tokens_at_step * self.done_tokens // unbranched.consumed_tokens(self.done_steps)

    @property
    def _first_sample(self) -> int:
        """First sample that the parent run has not read, rounded up if seq_len has changed."""
        return -(-self.done_tokens // self.seq_len)

    def step(self, number: int) -> StepSamples:
        """Return the samples of a step. Steps count from 1, and include those of the parent run."""
        assert number > self.done_steps
        first_sample = self._first_sample
        steps_before = number - self.done_steps - 1  # the steps of this run that come before step ``number``
        for stage, num_steps in self._lengths():
            if num_steps is None or steps_before < num_steps:
                first_sample += steps_before * stage.batch_size
                return StepSamples(
                    first_sample=first_sample, batch_size=stage.batch_size, seq_len=self.seq_len
                )
            first_sample += num_steps * stage.batch_size
            steps_before -= num_steps
        raise AssertionError("the last stage has no end")

    def num_steps(self, total_tokens: int) -> int:
        """Return the number of steps needed to consume ``total_tokens``, rounded up.

        >>> BatchSchedule.parse(4, seq_len=100).num_steps(1000)
        3
        """
        steps = self.done_steps
        tokens = self._first_sample * self.seq_len
        for stage, stage_steps in self._lengths():
            tokens_per_step = stage.batch_size * self.seq_len
            needed_steps = max(0, -(-(total_tokens - tokens) // tokens_per_step))
            if stage_steps is None or needed_steps <= stage_steps:
                return steps + needed_steps
            steps += stage_steps
            tokens += stage_steps * tokens_per_step
        raise AssertionError("the last stage has no end")

    def _lengths(self) -> Sequence[tuple[BatchStage, int | None]]:
        """Return each stage with its number of steps, which is None for the last stage.

        A stage has 0 steps if the steps before it already go past its end.
        """
        result: list[tuple[BatchStage, int | None]] = []
        tokens = self._first_sample * self.seq_len
        for stage, next_stage in itertools.pairwise(self.stages):
            tokens_per_step = stage.batch_size * self.seq_len
            num_steps = max(0, -(-(next_stage.first_token - tokens) // tokens_per_step))
            tokens += num_steps * tokens_per_step
            result.append((stage, num_steps))
        result.append((self.stages[-1], None))
        return result
