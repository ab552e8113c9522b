"""Stops of a mapped function, a mapped command and a script, against submitit and sbatch on a local SLURM.

    python -m tools.compare.stops
    python -m tools.compare.stops --events scancel --kinds gang --stops 0

The same code meets each event under tokenmill and under its oracle. Its signals, files, output, starts,
result and exit code must agree, or have the value in DIFFERENCES, whose words must be in the manual. Local
runs are stopped at seeded moments: no half result may be kept, and no finished item may run again.
"""

import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from tools.compare.stops.seeded import check_stops
from tools.compare.stops.table import EVENTS, KINDS, Cell, observe_cells
from tools.lib.program import ROOT, Row, exit_on_sigterm, new_parser, new_row, report, work_folder


class Difference(NamedTuple):
    """Values that tokenmill has on purpose, whatever its oracle has."""

    words: str
    kinds: tuple[str, ...]
    events: tuple[str, ...]
    values: dict[str, str]


STOPS = ("time limit", "early signal", "preemption", "scancel")
FAILURES = ("killed rank", "exception")
RESUMED = {"starts": "2", "result": "whole", "exit code": "0"}
DIFFERENCES = (
    Difference("counts as interrupted, whatever it returns, and starts again", KINDS, STOPS, RESUMED),
    Difference("a killed function gets one more try", ("function",), ("killed rank",), {"starts": "2"}),
    Difference("A map with a failed item exits with code 1", ("command",), FAILURES, {"exit code": "1"}),
    Difference(
        "a mapped function must ask for it", ("function",), ("time limit", "preemption"), {"signals": "TERM"}
    ),
)


def judge_cell(kind: str, event: str, own: dict[str, str], oracle: dict[str, str]) -> Row:
    """Print one cell of the table, and count its unexplained differences."""
    manual = " ".join((ROOT / "docs/reference/scripts-and-maps.md").read_text().split())
    expected = dict(oracle)
    for difference in DIFFERENCES:
        if kind in difference.kinds and event in difference.events:
            assert difference.words in manual, f"the manual lacks: {difference.words}"
            expected |= difference.values
    if kind == "command" and own["signals"] == "+".join([expected["signals"]] * 2):
        assert "A mapped command may get a signal twice" in manual
        expected["signals"] = own["signals"]
    if (kind, event) == ("gang", "preemption"):
        assert "SLURM itself sends a script SIGTERM twice" in manual
        own = own | {"signals": own["signals"].replace("TERM+TERM", "TERM")}
    wrong = [key for key in own if own[key] != expected[key]]
    for key, value in own.items():
        verdict = "same" if value == oracle[key] else f"named; the oracle has {oracle[key]!r}"
        if key in wrong:
            verdict = f"WRONG; expected {expected[key]!r}"
        print(f"{kind:9}{event:14}{key:10}{value:42}{verdict}")
    return new_row(f"{kind}, {event}", len(wrong), "differences that the manual does not name", at_most=0)


def main() -> int:
    """Run the comparisons, and return the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--events", nargs="*", choices=EVENTS, default=EVENTS)
    parser.add_argument("--stops", type=int, default=100, help="seeded stops, divided among the kinds")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--work", type=Path, help="a new folder, which is kept")
    options = parser.parse_args()
    exit_on_sigterm()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # in the background, children would ignore it
    pairs = [(kind, event) for event in options.events for kind in options.kinds]
    rows = []
    with work_folder(options.work) as work, ThreadPoolExecutor(len(KINDS)) as pool:
        futures = []
        for at, kind in enumerate(options.kinds):
            if num_stops := len(range(at, options.stops, len(options.kinds))):
                futures.append(pool.submit(check_stops, work, kind, num_stops, options.seed))
        if pairs:
            seen = observe_cells(
                work, [Cell(*pair, is_oracle) for pair in pairs for is_oracle in (False, True)]
            )
            rows += [judge_cell(*pair, seen[Cell(*pair, False)], seen[Cell(*pair, True)]) for pair in pairs]
        for future in futures:
            rows += future.result()
    return report("compare_stops", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
