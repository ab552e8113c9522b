"""The training steps that the user skips with ``skip_steps`` or ``skip_samples``.

A step is skipped if the user names it, or one of its samples. It keeps its number and its samples, but
neither reads them nor changes the model. All other steps therefore get the same data as without the skip, and
several loss spikes of one curve can be skipped at once.
"""

import itertools
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.errors import ConfigError
from tokenmill.run_folder.files.checkpoint_index import State

SKIP_OPTIONS = ("skip_steps", "skip_samples")


def parse_ranges(value: int | str | Sequence[int | str], *, where: str, at_least: int) -> tuple[range, ...]:
    """Parse numbers and ranges such as ``50,60-62`` into sorted ranges, merging those that touch.

    Raises ConfigError if an item is malformed, or below ``at_least``.

    >>> parse_ranges("60-62, 50,63", where="skip_steps", at_least=1)
    (range(50, 51), range(60, 64))
    """
    text = str(value) if isinstance(value, int | str) else ",".join(map(str, value))
    ranges = []
    for word in text.replace(",", " ").split():
        # A number, or FIRST-LAST. Without the second number, the range ends at the first.
        match = re.fullmatch(r"(\d{1,18})(?:-(\d{1,18}))?", word)
        if match is None or not at_least <= int(match[1]) <= int(match[2] or match[1]):
            expected = f"numbers from {at_least} on, or FIRST-LAST, as in 50,60-62"
            raise ConfigError(
                "the value is not a number or a range", where=where, expected=expected, got=word
            )
        ranges.append(range(int(match[1]), int(match[2] or match[1]) + 1))
    return _join(ranges)


def format_ranges(ranges: Iterable[range]) -> str:
    """Format ranges as text such as ``50,60-62``, which ``parse_ranges`` reads."""
    return ",".join(f"{span[0]}-{span[-1]}" if len(span) > 1 else str(span[0]) for span in _join(ranges))


def _join(ranges: Iterable[range]) -> tuple[range, ...]:
    """Sort ranges, and merge those that overlap or touch."""
    joined: list[range] = []
    for span in sorted(ranges, key=lambda span: span.start):
        if joined and span.start <= joined[-1].stop:
            joined[-1] = range(joined[-1].start, max(joined[-1].stop, span.stop))
        else:
            joined.append(span)
    return tuple(joined)


@dataclass(frozen=True, kw_only=True)
class SkippedData:
    """The parsed values of the options ``skip_steps`` and ``skip_samples``."""

    steps: tuple[range, ...] = ()
    samples: tuple[range, ...] = ()

    @classmethod
    def parse(cls, options: Mapping[str, Any]) -> "SkippedData":
        """Parse both options from a training config, or raise ConfigError if one is malformed."""
        return cls(
            steps=parse_ranges(options.get("skip_steps", ""), where="skip_steps", at_least=1),
            samples=parse_ranges(options.get("skip_samples", ""), where="skip_samples", at_least=0),
        )

    def check_steps(self, num_steps: int) -> None:
        """Raise ConfigError if ``skip_steps`` names a step after the last step.

        Such a typo would otherwise make training start again from the beginning.
        """
        if beyond := [span for span in self.steps if span.start > num_steps]:
            raise ConfigError(
                "no such step", where="skip_steps", expected=f"1 to {num_steps}", got=format_ranges(beyond)
            )

    def holds(self, step: int, samples: range) -> bool:
        """Return whether ``step``, which reads ``samples``, is skipped."""
        return self.overlaps(range(step, step + 1), samples)

    def overlaps(self, steps: range, samples: range) -> bool:
        """Return whether any step in ``steps``, which together read ``samples``, is skipped."""
        has_sample = any(span.start < samples.stop and samples.start < span.stop for span in self.samples)
        return has_sample or any(span.start < steps.stop and steps.start < span.stop for span in self.steps)

    def agrees_with(self, state: State) -> bool:
        """Return whether the run that wrote a checkpoint skipped the same data up to that checkpoint."""
        config = state.extra["config"]
        saved = self.parse(config)
        if saved == self:
            return True
        next_sample = state.consumed_tokens // config["seq_len"] + state.extra["counters"]["skipped_samples"]
        return (
            _first_difference(self.steps, saved.steps) > state.step
            and _first_difference(self.samples, saved.samples) >= next_sample
        )


def _first_difference(ours: Sequence[range], theirs: Sequence[range]) -> float:
    """Return the lowest number that is in only one of two results of ``parse_ranges``, or infinity."""
    # The borders of sorted, merged ranges increase, so the first unequal pair of borders is the difference.
    our_borders = [border for span in ours for border in (span.start, span.stop)]
    their_borders = [border for span in theirs for border in (span.start, span.stop)]
    pairs = itertools.zip_longest(our_borders, their_borders, fillvalue=math.inf)
    return next((min(pair) for pair in pairs if pair[0] != pair[1]), math.inf)
