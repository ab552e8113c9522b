"""One run of a program, and its verdict, in which neither time nor the machine's load decides."""

import contextlib
import json
import math
import os
import re
import signal
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from lib.known_misses import checked_value, label_row
from lib.program import Row
from lib.tiers.table import Entry

CLEANUP_SECONDS = 60
_TIME_UNIT = re.compile(r"(^|[ /])(m?s|seconds?|minutes|core-hours)\b|as fast")


@dataclass(frozen=True)
class Verdict:
    """The outcome of a program, and what there is to say about it."""

    outcome: Literal["passed", "failed", "overran", "skipped", "failed on trial"]
    notes: Sequence[str] = ()


def run_program(command: Sequence[str], folder: Path, seconds: float) -> int | None:
    """Run a command in a folder, into its files stdout and stderr; returns None if its time runs out."""
    with (folder / "stdout").open("wb") as output, (folder / "stderr").open("wb") as errors:
        process = subprocess.Popen(
            command,
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=errors,
            start_new_session=True,
        )
    try:
        return process.wait(seconds)
    except subprocess.TimeoutExpired:
        return None
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGINT)  # as Ctrl-C, so that it stops its cluster and servers
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(CLEANUP_SECONDS)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def judge(entry: Entry, code: int | None, output: str) -> Verdict:
    """Return the verdict on a program's exit code and standard output."""
    if code is None:
        return Verdict("overran", ["it was stopped, and proves nothing"])
    if not entry.has_rows:
        return Verdict("failed", [f"exit code {code}"]) if code else Verdict("passed")
    rows = _parse_rows(output)
    if not rows:
        return Verdict("failed", [f"exit code {code}, and no closing line with rows"])
    missed = [row for row in rows if not row["ok"]]
    wrong = [f"not ok: {json.dumps(row)}" for row in missed if not _depends_on_time(entry, row)]
    if wrong or code != (1 if missed else 0):
        return Verdict("failed", [f"exit code {code}", *wrong])
    notes = [f"missed, but depends on time or load: {json.dumps(row)}" for row in missed]
    notes += [f"known miss: {row['work']}" for row in rows if "known_miss" in row]
    return Verdict("passed", notes)


def _parse_rows(output: str) -> list[Row]:
    try:
        return list(json.loads(output.strip().rpartition("\n")[2])["rows"])
    except (ValueError, KeyError, TypeError):
        return []


def _depends_on_time(entry: Entry, row: Row) -> bool:
    if row.get("has_wrong_result"):  # whatever time it took
        return False
    if entry.timed and re.search(entry.timed, label_row(row)):
        return True
    if entry.is_modelled or not _TIME_UNIT.search(row.get("unit", "")) or checked_value(row) is None:
        return False
    # Many a row shows seconds and judges a result, so a limit must be what it has missed. Rounding may have
    # put the value on the limit.
    value = checked_value(row)
    return bool(value <= row.get("at_least", -math.inf) or value >= row.get("at_most", math.inf))
