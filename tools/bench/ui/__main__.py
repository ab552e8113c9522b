"""Time, memory and reads of the pages of `tokenmill ui`, in Chromium.

    python -m tools.bench.ui
    python -m tools.bench.ui --work runs/bench-ui     # keeps the 200 runs, and uses them again

`crawl` has a running job of 20,000 shards, and `long` a running training of a million logged steps. `earlier`
has as many steps, but as the JSON lines of a release without curve files. The records are made up.

Each page is timed with a new server and an empty browser cache, from its address to its last chart. The
median of three tries counts, so the files are in the page cache. Then one server shows all pages, for its
peak memory and for the bytes that it reads while a page stays open.

Results:

These figures are from two Zen 5 cores. The program times the first load of each page in Chromium. Medians
vary by a fifth between runs.

- The list of 200 runs takes 1.1 s, and the pages of a job with 20,000 shards take 1.1 to 1.9 s.
- Curves of a million steps take 1.8 s. From JSON lines, without curve files, the first takes 1.5 s and all
  take 17 s.
- After all pages, the server holds 454 MB. Polling an open page reads under 1 % of the initial bytes.
"""

import contextlib
import json
import re
import statistics
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from tools.bench.ui.runs import NUM_STEPS, SPIKE_LOSS, SPIKE_STEP, make_records, write_runs
from tools.lib.browser import DRAWN, PATIENCE_MS, read_traces, running_browser, running_ui
from tools.lib.program import Row, exit_on_sigterm, format_row, new_parser, new_row, report, work_folder
from tools.lib.runs import print_versions, wait_until

from tokenmill.executors.control.driver_lock import lock_run
from tokenmill.operations.curves.curve_files import CurveWriter, RowKind
from tokenmill.run_folder.files.training_status import read_training_statuses, write_training_status
from tokenmill.run_folder.reading import folders_of

MAX_SECONDS = 2.0
MAX_MEGABYTES = 500
MAX_REREAD_SHARE = 0.05
"""Of a page's first reads, for each poll while it stays open."""
OPEN_SECONDS = 12
PAGES = {
    "list of 200 runs": "",
    "curves of a million steps": "run=long",
    "the same, smoothed over time": "run=long&x=time&smooth=2",
    "the same beside seven runs": "run=long" + "".join(f"&run=small-00{number}" for number in range(7)),
    "results of that run": "run=long&view=results",
    "first curves of a million JSON lines": "run=earlier",
    "20,000 shards": "run=crawl&view=jobs&job=data6",
    **{f"{view} of that job": f"run=crawl&view={view}" for view in ("nodes", "logs", "data", "scheduler")},
}


def read_counter(pid: int, file: str, name: str) -> int:
    """Return a number that the kernel keeps for a process."""
    return int(re.findall(rf"{name}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text())[0])


@contextlib.contextmanager
def drawn_page(browser: Any, address: str) -> Iterator[tuple[Any, float]]:
    """Yield a page once it is drawn, and the seconds that this took."""
    with browser.new_context(viewport={"width": 1280, "height": 800}) as context:
        context.set_default_timeout(PATIENCE_MS)
        page = context.new_page()
        page.goto(address)
        drawn_ms = page.wait_for_function(
            f"() => document.querySelector({json.dumps(DRAWN)}) && performance.now()"
        )
        if page.is_visible("#problem"):
            sys.exit(f"{address}: {page.inner_text('#problem')}")
        yield page, drawn_ms.json_value() / 1000


def spike_row(work: str, page: Any) -> Row:
    """Return whether the highest point of the drawn loss is the spike, at its own step."""
    line = read_traces(page, "loss")[0]
    loss, step = max(zip(line["y"], line["x"], strict=True))
    return new_row(
        f"{work}: the spike among", len(line["x"]), "points", ok=(loss, step) == (SPIKE_LOSS, SPIKE_STEP)
    )


def add_steps(runs: Path, page: Any) -> bool:
    """Continue the long training, and return whether an open page shows that."""
    last = int(read_traces(page, "loss")[0]["x"][-1])
    url = folders_of(str(runs / "long"))["train"].url
    writer = CurveWriter(url, "continued", last)
    for record in make_records(last, last + 100):
        writer.add(RowKind.STEP, record["step"], record)
    writer.add(RowKind.CHECKPOINT, last + 100, {})
    writer.write()
    write_training_status(url, replace(read_training_statuses(url)[-1], step=last + 100))
    return wait_until(lambda: read_traces(page, "loss")[0]["x"][-1] == last + 100, step=0.5)


def measure_open_page(browser: Any, runs: Path, work: str) -> Iterator[Row]:
    """Yield the bytes of a poll as a share of those that the page has read at first."""
    with running_ui(runs) as (address, pid):
        idle = read_counter(pid, "io", "rchar")
        with drawn_page(browser, f"{address}#{PAGES[work]}") as (page, _):
            drawn = read_counter(pid, "io", "rchar")
            polls: list[bool] = []
            page.on("request", lambda sent: polls.append("api/view" in sent.url))
            if PAGES[work] == "run=long":
                yield spike_row(work, page)
                yield new_row(f"{work}: appear without a reload", 100, "steps", ok=add_steps(runs, page))
            page.wait_for_timeout(1000 * OPEN_SECONDS)
            each = (read_counter(pid, "io", "rchar") - drawn) / sum(polls)
    share = round(each / (drawn - idle), 5)
    yield new_row(f"{work}: a poll reads", each / 1000, "kB", 1, ratio=share, at_most=MAX_REREAD_SHARE)


def wait_for_json_lines(page: Any) -> Iterator[Row]:
    """Yield the time until the curves of an earlier release are whole, and their spike."""
    page.wait_for_selector("#chart-notes:empty", state="attached")
    seconds = page.evaluate("performance.now()") / 1000
    yield new_row(f"all of {NUM_STEPS:,} JSON lines, once for each server", seconds, "s", 1)
    yield spike_row("JSON lines", page)


def measure_memory(browser: Any, runs: Path) -> Iterator[Row]:
    """Yield the peak of a server that has shown every page, and the largest heap of a page."""
    heaps = []
    with running_ui(runs) as (address, pid):
        for query in PAGES.values():
            with drawn_page(browser, f"{address}#{query}") as (page, _):
                yield from wait_for_json_lines(page) if query == "run=earlier" else ()
                heaps.append(page.context.new_cdp_session(page).send("Runtime.getHeapUsage")["totalSize"])
        peak = 1024 * read_counter(pid, "status", "VmHWM")
    yield new_row("peak memory of the server", peak / 1e6, "MB", 0, at_most=MAX_MEGABYTES)
    yield new_row("largest JavaScript heap", max(heaps) / 1e6, "MB", 0, at_most=MAX_MEGABYTES)


def measure(browser: Any, runs: Path) -> Iterator[Row]:
    """Yield all rows."""
    for work, query in PAGES.items():
        tries = []
        for _ in range(3):
            with running_ui(runs) as (address, _), drawn_page(browser, f"{address}#{query}") as (_, seconds):
                tries.append(round(seconds, 2))
        yield new_row(work, statistics.median(tries), "s", 2, at_most=MAX_SECONDS) | {"tries": tries}
    for work in ("list of 200 runs", "curves of a million steps", "20,000 shards"):
        yield from measure_open_page(browser, runs, work)
    yield from measure_memory(browser, runs)


def main() -> int:
    """Write the runs unless they exist, and measure."""
    parser = new_parser(__doc__)
    parser.add_argument("--work", type=Path, help="a folder for the runs, which take 1 GB")
    options = parser.parse_args()
    exit_on_sigterm()
    print_versions()
    rows = []
    with work_folder(options.work) as runs:
        if not (runs / "earlier").exists():
            write_runs(runs)
        # With a driver's lock these two runs count as running, so nothing about them can be taken as final.
        with lock_run(str(runs / "crawl")), lock_run(str(runs / "long")), running_browser() as browser:
            for row in measure(browser, runs):
                print(format_row(row), flush=True)
                rows.append(row)
    return report("bench/ui", rows)


if __name__ == "__main__":
    sys.exit(main())
