"""Reads the step numbers in a script's output, to see whether a restart continued or started over.

A *position* is the tuple of a line's counters, such as (2, 150) for "epoch 2, step 150: loss 1.3". Only lines
that begin alike are compared, so that "resumed from step 100" does not count as a training step.
"""

import re
import textwrap
from collections import defaultdict
from dataclasses import dataclass
from typing import Literal

_COUNTER = re.compile(
    r"(?<![a-z])(?:step|iter|iteration|epoch|update|batch)s?[\s:=#\[('\"]{0,4}(\d+(?:\.\d+)?)"
    r"|\|\s*(\d+)/\d+ \[",  # a progress bar of tqdm
    re.IGNORECASE,
)
_NUMBER = re.compile(r"\s*[-+]?\d[\d.,]*(e[-+]?\d+)?")
_BAR = re.compile(r"%\|[^|]*")
_COLOR = re.compile(r"\x1b\[[\d;?]*[A-Za-z]")
# Lightning's default progress bar prints nothing into a file, so these two of its messages take its place.
_LIGHTNING_TRAINS = "SLURM auto-requeueing enabled"
_LIGHTNING_RESUMES = re.compile(r"Restored all states from the checkpoint.*")
_MIN_POSITIONS = 3
_MIN_SIMILAR_LINES = 20
"""Number of similar lines without a counter that count as progress. Each rank may print one at its start."""
_MAX_SHOWN_CHARACTERS = 160
_NUM_SHOWN_LINES = 4

Position = tuple[float, ...]


@dataclass(frozen=True)
class _LineForm:
    """The parts that the lines of one series of steps have in common."""

    beginning: str
    """The text before the first counter, without its numbers."""
    counter_names: tuple[str, ...]
    """The name of each counter, such as "step". The counter of a progress bar has an empty name."""

    @property
    def has_named_counter(self) -> bool:
        return any(self.counter_names)


@dataclass(frozen=True, kw_only=True)
class RestartComparison:
    """The verdict on whether a restart has continued, with the evidence from the script's output."""

    verdict: Literal["continued", "started over", "unknown"]
    evidence: str


def list_lines(output: str) -> list[str]:
    """Return the lines that are not blank. Each state of a progress bar is a line."""
    return [line.rstrip() for line in _COLOR.sub("", output).splitlines() if line.strip()]


def shows_progress(output: str) -> bool:
    """Return whether the output has several steps, or else many lines that differ only in their numbers."""
    if _LIGHTNING_TRAINS in output:
        return True
    if any(len(positions) >= _MIN_POSITIONS for positions in _read_series(output).values()):
        return True
    lines_by_form = defaultdict(set)
    for line in list_lines(output):
        lines_by_form[_NUMBER.sub("#", line)].add(line)
    return any(len(lines) >= _MIN_SIMILAR_LINES for lines in lines_by_form.values())


def compare_outputs(before: str, after: str) -> RestartComparison:
    r"""Compare the output of a first start with that of the restart.

    >>> compare_outputs("step 1\nstep 2\nstep 3", "resumed at step 2\nstep 3\nstep 4").verdict
    'continued'
    """
    series_before = _read_series(before)
    series_after = _read_series(after)
    forms = [form for form in series_before if len(series_before[form]) > 1 and form in series_after]
    if not forms:
        return _compare_without_steps(before, after)

    # The progress bars of loading and validation also count, so prefer lines with a named counter.
    form = max(forms, key=lambda form: (form.has_named_counter, len(series_before[form])))
    old_lines = series_before[form]
    new_lines = series_after[form]
    old_positions = list(old_lines)
    new_positions = list(new_lines)

    # A progress bar shows 0 before it jumps to the restored step, so an equal first position proves nothing.
    begins_alike = new_positions[0] == old_positions[0]
    deciding_index = 1 if begins_alike else 0
    if deciding_index >= len(new_positions):
        return RestartComparison(verdict="unknown", evidence="the restart printed too few steps")
    restart_position = new_positions[deciding_index]
    has_continued = restart_position > old_positions[deciding_index]
    if begins_alike:  # a bar is redrawn at irregular steps, so only a long jump counts
        halfway_position = old_positions[len(old_positions) // 2]
        has_continued = has_continued and restart_position >= halfway_position

    last_line = _shorten(old_lines[old_positions[-1]])
    restart_line = _shorten(new_lines[restart_position if has_continued else new_positions[0]])
    return RestartComparison(
        verdict="continued" if has_continued else "started over",
        evidence=f"it had reached `{last_line}`, and the restart printed `{restart_line}`",
    )


def _compare_without_steps(before: str, after: str) -> RestartComparison:
    restored = _LIGHTNING_RESUMES.search(after)
    if restored and restored[0] not in before:
        return RestartComparison(verdict="continued", evidence=f"Lightning printed `{_shorten(restored[0])}`")
    if _LIGHTNING_TRAINS in before and _LIGHTNING_TRAINS in after:
        return RestartComparison(verdict="started over", evidence="Lightning restored no new checkpoint")
    first_lines = list_lines(before)[:_NUM_SHOWN_LINES]
    evidence = "the two starts printed no step numbers to compare"
    if first_lines and first_lines == list_lines(after)[:_NUM_SHOWN_LINES]:
        evidence += ", and their output begins with the same lines"
    return RestartComparison(verdict="unknown", evidence=evidence)


def quote_restart(before: str, after: str) -> str:
    """Return the last lines before a restart and the first lines after it, from where training begins."""
    lines = list_lines(after)
    is_training = [bool(_COUNTER.search(line) or _LIGHTNING_RESUMES.search(line)) for line in lines]
    # Skip the banners of launchers and frameworks, but keep one line, which may name the checkpoint.
    first_index = max(0, is_training.index(True) - 1) if any(is_training) else 0
    return (
        f"output before the restart:\n{quote_lines(list_lines(before)[-_NUM_SHOWN_LINES:])}\n"
        f"output after the restart:\n{quote_lines(lines[first_index:][:_NUM_SHOWN_LINES])}"
    )


def quote_lines(lines: list[str]) -> str:
    """Return lines of a script's output as an indented block."""
    return textwrap.indent("\n".join(map(_shorten, lines)) or "(nothing)", "  | ")


def _shorten(line: str) -> str:
    return line if len(line) <= _MAX_SHOWN_CHARACTERS else line[:_MAX_SHOWN_CHARACTERS] + "…"


def _read_series(output: str) -> dict[_LineForm, dict[Position, str]]:
    """Return the first line of each position, in the printed order, for each form of line."""
    series: dict[_LineForm, dict[Position, str]] = defaultdict(dict)
    for line in list_lines(output):
        counters = list(_COUNTER.finditer(line))
        if not counters:
            continue
        beginning = _BAR.sub("", _NUMBER.sub("#", line[: counters[0].start()]))
        names = ["".join(filter(str.isalpha, counter[0])) for counter in counters]
        position = tuple(float(counter[1] or counter[2]) for counter in counters)
        series[_LineForm(beginning, tuple(names))].setdefault(position, line)
    return series
