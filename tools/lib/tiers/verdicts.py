"""The verdict on a step, in which neither time nor the machine's load decides."""

import json
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from tools.lib.known_misses import checked_value, label_row
from tools.lib.program import Row
from tools.lib.tiers.steps import Step

_TIME_UNIT = re.compile(r"(^|[ /])(m?s|seconds?|minutes|core-hours)\b|as fast")


@dataclass(frozen=True)
class Verdict:
    """The outcome of a step, and what there is to say about it."""

    outcome: Literal["passed", "failed", "skipped", "passed earlier"]
    notes: Sequence[str] = ()


def judge(step: Step, code: int | None, output: str) -> Verdict:
    """Return the verdict on a step's output and exit code, which is None if the step was stopped."""
    if code is None:
        return Verdict("failed", ["it was stopped at its time limit, so it may hang"])
    if code == step.skip_code:
        return Verdict(
            "skipped", re.findall(r"^SKIPPED:? (.*)", output, re.MULTILINE) or output.splitlines()[-1:]
        )
    if not step.has_rows:
        return Verdict("failed", [f"exit code {code}"]) if code else Verdict("passed")
    rows = _parse_rows(output)
    if not rows:
        return Verdict("failed", [f"exit code {code}, and no closing line with rows"])
    missed = [row for row in rows if not row["ok"]]
    wrong = [f"not ok: {json.dumps(row)}" for row in missed if not _depends_on_time(step, row)]
    if wrong or code != (1 if missed else 0):
        return Verdict("failed", [f"exit code {code}", *wrong])
    notes = [f"missed, but depends on time or load: {json.dumps(row)}" for row in missed]
    notes += [f"known miss: {row['work']}" for row in rows if "known_miss" in row]
    return Verdict("passed", notes)


def _parse_rows(output: str) -> list[Row]:
    """Return the rows of the closing line, after which standard error may have more lines."""
    lines = re.findall(r'^\{"name": .*', output, re.MULTILINE)
    try:
        return list(json.loads(lines[-1])["rows"])
    except (ValueError, LookupError, TypeError):
        return []


def _depends_on_time(step: Step, row: Row) -> bool:
    if row.get("has_wrong_result"):  # whatever time it took
        return False
    if step.timed and re.search(step.timed, label_row(row)):
        return True
    if step.is_modelled or not _TIME_UNIT.search(row.get("unit", "")) or checked_value(row) is None:
        return False
    # Many a row shows seconds and judges a result, so a limit must be what it has missed. Rounding may have
    # put the value on the limit.
    value = checked_value(row)
    return bool(value <= row.get("at_least", -math.inf) or value >= row.get("at_most", math.inf))
