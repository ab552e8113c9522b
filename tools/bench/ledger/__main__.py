"""Scaling of the ledger to 100,000 shards: plan, records, status and a driver's tick.

Each size runs in a process of its own, so that peak memory is that size's. Commits are written as tasks write
them, but without waiting for the disk: what is measured is tokenmill's own work. With --s3: is the number of
requests to an object store per shard the same at any size?

Results:

Polling 20,000 shards takes less than a second and 300 MB. At that size, `tokenmill status --watch` refreshes
in 0.3 s at first, and then in 0.05 s. A trivial shard on S3 takes 7 requests, with 100 shards as with 1,000
(`python -m tools.bench.ledger --s3`).
"""

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tools.bench.ledger import s3
from tools.lib.program import Row, new_parser, new_row, report, work_folder
from tools.lib.runs import print_versions

from tokenmill.backends.queues import recipe_status
from tokenmill.executors.control.driver import Driver
from tokenmill.executors.launch import Launch, record_intent
from tokenmill.run_folder.graph import Node, lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Sharding
from tokenmill.run_folder.ledger import JobFolder

LIMITS = {"plan": (100_000, 30.0), "tick": (20_000, 1.0), "resume scan": (20_000, 5.0)}
"""Operation -> shards, and its limit in seconds."""
MAX_MEGABYTES = (20_000, 300.0)
MAX_GROWTH = 2.0
"""Limit on the growth of a commit's cost from the smallest size to the largest."""
REPEATS = 5


class Busy:
    """An executor whose launches all run: a tick checks everything and starts nothing."""

    name = "busy"
    queues = True
    poll_seconds = 1.0
    settle_seconds = 0.0

    def num_tasks(self, wanted: int) -> int:
        """All."""
        return wanted

    def free_slots(self) -> int:
        """None."""
        return 0

    def launch(self, launch: Launch) -> None:
        """Write down the launch."""
        record_intent(launch, self.name)

    def live(self, launches: Sequence[Launch]) -> set[str]:
        """All."""
        return {launch.token for launch in launches}

    def ends(self, launch: Launch) -> dict[str, str]:
        """Nothing ended."""
        return {}

    def tasks_left(self, launch: Launch) -> None:
        """Unknown."""

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Nothing runs."""

    def cancel(self, launches: Sequence[Launch]) -> None:
        """Nothing runs."""

    def preview(self, launch: Launch) -> list[str]:
        """Nothing."""
        return []


def seconds_of(action: Callable[[], object]) -> float:
    """Median CPU seconds of a few calls."""
    times = []
    for _ in range(REPEATS):
        began = time.process_time()
        action()
        times.append(time.process_time() - began)
    return statistics.median(times)


def make_node(base: Path, num_shards: int) -> Node:
    """A job with so many shards, laid out in a run folder."""
    folder = base / "input"
    folder.mkdir()
    for number in range(max(1, num_shards // 100)):
        (folder / f"{number:06d}.jsonl").write_bytes(b"x" * 999 + b"\n")
    job = Job(name="job", entry="x.y", inputs={"lines": "lines"}, sharding=Sharding(target_bytes=10))
    recipe = Recipe(name="bench", inputs={"lines": (str(folder),)}, jobs=(job,))
    nodes = lay_out(recipe, str(base / "run"))
    write_run(recipe, str(base / "run"), nodes)
    return nodes["job"]


def commit_all(folder: JobFolder, num_shards: int) -> float:
    """Lease, attempt and commit every shard but one; returns microseconds of CPU per shard."""
    os.fsync = lambda fd: None  # the disk's own time is not ours
    began = time.process_time()
    for shard in range(num_shards - 1):
        attempt = {"shard": shard, "attempt": "bench-000000", "rank": 0, "started": 0.0}
        folder.lease("bench", shard, {"task": 0})
        folder.write_attempt(attempt | {"outcome": "running"})
        output = {"name": f"documents/{shard:06d}.jsonl.zst", "bytes": 1, "sha256": "0" * 64}
        times = {"seconds": 1.0, "cpu_seconds": 1.0, "started": 0.0, "ended": 1.0}
        outputs = [output | {"path": f"data/documents/{shard:06d}.bench-000000.jsonl.zst"}]
        folder.commit(attempt | times | {"outputs": outputs, "counters": {"documents": 1}, "figures": []})
        folder.write_attempt(attempt | {"outcome": "done", "error": ""})
    return (time.process_time() - began) / num_shards * 1e6


def measure(num_shards: int) -> dict[str, float]:
    """Figures of one size."""
    with work_folder() as base:
        node = make_node(base, num_shards)
        began = time.process_time()
        planned = len(node.folder.ensure_plan())
        metrics = {"shards": float(planned), "plan": time.process_time() - began}
        record_intent(Launch(token="bench", folder=node.folder, num_tasks=1), "busy")  # noqa: S106 - no password
        metrics["commit"] = commit_all(node.folder, planned)
        driver = Driver({"job": node}, Busy())
        metrics["tick"] = seconds_of(lambda: (driver.tick(), driver.statuses()))
        metrics["resume scan"] = seconds_of(
            lambda: (node.folder.done(), node.folder.quarantined(), node.folder.plan())
        )
        metrics["status"] = seconds_of(lambda: recipe_status(str(base / "run")))
        metrics["megabytes"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        return metrics


def row(work: str, value: float, unit: str, at_most: float) -> dict[str, Any]:
    """Row with an upper limit."""
    return new_row(work, value, unit, 4, at_most=at_most)


def judge(metrics: dict[int, dict[str, float]]) -> list[Row]:
    """Rows for what was measured, as far as the sizes reach."""
    rows = []
    for what, (size, limit) in LIMITS.items():
        if size in metrics:
            rows.append(row(f"{what} of {size} shards", metrics[size][what], "CPU seconds", limit))
    size, limit = MAX_MEGABYTES
    if size in metrics:
        rows.append(row(f"driver's memory at {size} shards", metrics[size]["megabytes"], "MB", limit))
    small, large = min(metrics), max(metrics)
    growth = metrics[large]["commit"] / metrics[small]["commit"]
    rows.append(row(f"cost of a shard's records, {large} shards over {small}", growth, "ratio", MAX_GROWTH))
    return rows


def main() -> int:
    """Measure every size; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=[1_000, 10_000, 20_000, 100_000])
    parser.add_argument("--one", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--s3", action="store_true", help="count requests on an S3 server instead")
    options = parser.parse_args()
    if options.one:
        print(json.dumps(measure(options.one)))
        return 0
    print_versions()
    if options.s3:
        s3.print_table(requests := s3.measure())
        rows = s3.judge(requests)
    else:
        rows = judge(measure_all(options.sizes))
    return report("ledger", rows)


def measure_all(sizes: Sequence[int]) -> dict[int, dict[str, float]]:
    """Measure and print every size."""
    print(
        f"{'shards':>8} {'plan s':>8} {'record us':>10} {'tick s':>8} {'scan s':>8} {'status s':>9} {'MB':>6}"
    )
    metrics: dict[int, dict[str, float]] = {}
    for size in sizes:
        command = [sys.executable, "-m", "tools.bench.ledger", "--one", str(size)]
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        values = metrics[size] = json.loads(done.stdout)
        print(
            f"{values['shards']:8.0f} {values['plan']:8.3f} {values['commit']:10.0f} {values['tick']:8.3f} "
            f"{values['resume scan']:8.3f} {values['status']:9.3f} {values['megabytes']:6.0f}",
            flush=True,
        )
    return metrics


if __name__ == "__main__":
    sys.exit(main())
