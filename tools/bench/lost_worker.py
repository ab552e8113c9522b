"""Compare with release 0.5.0 how soon the shard of a killed or frozen worker begins again; in six minutes.

Both run at the same time, with two workers and the default lease, in processes and in a pool on SLURM.
"""

import itertools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tools.lib.cluster import kill, running_cluster
from tools.lib.program import TOOLS, exit_on_sigterm, new_parser, report, timed_row, work_folder
from tools.lib.releases.history import RELEASES, unpack
from tools.lib.runs import PROCESSES, driver_environment, print_versions, wait_until, write_yaml

RELEASE = next(each for each in RELEASES if each.name == "0.5")
POLL_SECONDS = 2
"""Of the queue. Two runs poll at different moments, so their times may differ by this much."""
MAX_SECONDS = 300
FAULTS = {"killed": signal.SIGKILL, "frozen": signal.SIGSTOP}
EXECUTORS = {"processes": PROCESSES, "slurm": ("--executor", "slurm", "--site", "site.yaml")}
ENTRY = """
import dataclasses, os, pathlib, time

@dataclasses.dataclass(frozen=True, kw_only=True)
class Config:
    folder: str

def run(config: Config, task) -> None:
    first = pathlib.Path(config.folder, "first")
    if task.shard.index == 0 and first.is_symlink():
        first.with_name("again").touch()
    elif task.shard.index == 0:
        first.symlink_to(str(os.getpid()))
        time.sleep(600)
"""


def measure(
    checkout: Path, folder: Path, placement: Sequence[str], signum: int, env: Mapping[str, str]
) -> float:
    """Return the seconds from a signal to the next attempt at the worker's shard."""
    folder.mkdir()
    (folder / "waiting.py").write_text(ENTRY)
    job = {
        "entry": "waiting.run",
        "config": {"folder": str(folder)},
        "sharding": {"mode": "count", "count": 2},  # with more, the waiting one would be taken as a straggler
        "resources": {"tasks": 2, "memory_bytes": 200_000_000},
    }
    write_yaml(folder / "recipe.yaml", {"name": "lost", "jobs": {"wait": job}})
    site = {"environment": ["PYTHONPATH"], "poll_seconds": POLL_SECONDS, "packing": "always"}
    write_yaml(folder / "site.yaml", site)
    words = [sys.executable, "-m", "tokenmill.cli", "run", "recipe.yaml", "--quiet", *placement]
    driver = subprocess.Popen(words, cwd=folder, env={**env, "PYTHONPATH": f"{checkout}/src:{folder}"})
    try:
        if not wait_until((folder / "first").is_symlink, MAX_SECONDS):
            sys.exit(f"no worker has started in {folder}")
        time.sleep(15)  # until the other worker is idle, and this one has sent a heartbeat
        if (folder / "again").exists():
            sys.exit(f"the shard began again before the fault, in {folder}")
        pid = int((folder / "first").readlink().name)
        os.kill(pid, signum)
        began = time.monotonic()
        has_begun_again = wait_until((folder / "again").exists, MAX_SECONDS)
        seconds = time.monotonic() - began
        if signum == signal.SIGSTOP:
            kill(pid)
        if not has_begun_again:
            sys.exit(f"the shard has not begun again in {folder}")
        if driver.wait(MAX_SECONDS):
            sys.exit(f"the run in {folder} has failed")
    finally:
        driver.terminate()
    return seconds


def main() -> int:
    """Print the table and the JSON line."""
    new_parser(__doc__).parse_args()
    exit_on_sigterm()
    print_versions()
    rows = []
    with work_folder() as work, running_cluster() as cluster, ThreadPoolExecutor(2) as threads:
        unpack(TOOLS.parent, RELEASE, work / "release")
        for executor, fault in itertools.product(EXECUTORS, FAULTS):
            arguments = (EXECUTORS[executor], FAULTS[fault], driver_environment(cluster))
            runs = [
                threads.submit(measure, checkout, work / f"{executor}-{fault}-{name}", *arguments)
                for name, checkout in {"now": TOOLS.parent, "before": work / "release"}.items()
            ]
            now, before = (run.result() for run in runs)
            limit = round(before + POLL_SECONDS, 1)
            rows.append(timed_row(f"{executor}, {fault}", now, "s", 1, peer=round(before, 1), at_most=limit))
    return report("bench/lost_worker", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
