"""Rows that are known to miss their aim; docs/development/verification.md leads to the measurements.

Such a row keeps its aim, and passes within wider bounds, so that its program can still show a regression.
pytest reports the program as xfailed, with the reason given here, unless another of its rows fails.
"""

import math
import re
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, kw_only=True)
class KnownMiss:
    """Bounds on a row's ratio if it has one, else on its value."""

    report: str
    """The name in the program's closing line."""
    row: str
    """Regular expression for the beginning of ``WORK: UNIT``."""
    reason: str
    at_least: float = -math.inf
    at_most: float = math.inf


KNOWN_MISSES = (
    KnownMiss(
        report="structure",
        row="held-out loss on (wikipedia|novels):",
        at_most=1.04,
        reason="at equal tokens the model reads less prose",
    ),
    KnownMiss(
        report="prose",
        row="held-out loss on (articles|wikipedia|novels):",
        at_most=1.01,
        reason="the difference is within the spread of the seeds",
    ),
    KnownMiss(
        report="selection",
        row=".* against kept pages, on wikipedia:",
        at_least=-0.25,
        reason="the classifier learns from few paragraphs",
    ),
    KnownMiss(
        report="plan_summary",
        row="peak disk of own-model:",
        at_least=1,
        at_most=5,
        reason="the plan overestimates the disk of a short run",
    ),
    KnownMiss(
        report="bench_dump",
        row="pilot: core-minutes",
        at_least=0.8,
        at_most=1.6,
        reason="so short a pilot varies with the machine's speed",
    ),
    KnownMiss(
        report="simulation",
        row="makespan on processes",
        at_most=0.25,
        reason="other load delays the processes",
    ),
    KnownMiss(
        report="executors",
        row="overhead of a shard on processes",
        at_most=2.6,
        reason="the aim holds on the faster of two measured machines",
    ),
    KnownMiss(
        report="kernel_faults",
        row="fault/pretraining/fp8._quantize_kernel/backward/last row: not noticed",
        at_least=0.5,
        reason="a quarter is one step of E5M2, the format of gradients",
    ),
    KnownMiss(
        report="kernel_faults",
        row="sound/sft/recurrent: 100 seeds .*: above a ceiling in DeltaNet$",
        at_most=2,
        reason="one rounding can change a tiny DeltaNet's gradient by over 100 %, so it is not checked",
    ),
    KnownMiss(
        report="documents",
        row="msg by .*: mean over files:",
        at_least=0.95,
        reason="one of eight files has six words, of which four are found",
    ),
    KnownMiss(
        report="licences",
        row="(copyleft|proprietary) texts that pass as a header:",
        at_most=1,
        reason="ScanCode's crypto-keys-redistribution and teamdev-services name no licence",
    ),
)


def checked_value(row: dict[str, Any]) -> Any:
    """Return the number of a row to which its limits apply."""
    return row.get("value") if row.get("ratio") is None else row["ratio"]


def label_row(row: dict[str, Any]) -> str:
    """Return the text of a row that patterns are matched against."""
    return f"{row.get('work', '')}: {row.get('unit', '')}"


def mark_known_miss(report: str, row: dict[str, Any]) -> dict[str, Any]:
    """Return a row; one that misses its aim within known bounds is ``ok``, and has a ``known_miss``."""
    if row["ok"]:
        return row
    for miss in KNOWN_MISSES:
        is_meant = miss.report == report and re.match(miss.row, label_row(row), re.IGNORECASE)
        if is_meant and miss.at_least <= checked_value(row) <= miss.at_most:
            return row | {"ok": True, "known_miss": miss.reason}
    return row
