"""The second part of tools.compare.stops: one local run is stopped at seeded moments, and always repeated."""

import contextlib
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tools.compare.stops.table import MAX_SECONDS, make_project, wait_for
from tools.lib.cluster import kill, marked_processes
from tools.lib.program import TOKENMILL, Row, new_row

SAVE_SECONDS = 30
"""The manual's limit on the work that a killed task repeats."""
MARK = "STOPPED_PROJECT"


class Entry(NamedTuple):
    """A line of the probe's journal."""

    state: str
    item: int
    time: float


def read_journal(folder: Path) -> list[Entry]:
    """Return the complete lines of the journal."""
    lines = (folder / "journal").read_text().split("\n")[:-1]
    return [Entry(state, int(item), float(moment)) for state, item, moment in map(str.split, lines)]


def build_command(kind: str, num_items: int) -> list[str]:
    """Return the command that a user would type."""
    probe = [sys.executable, "-S", "probe.py"]
    if kind == "function":
        call = f"tokenmill.map(probe.work_on, range({num_items}), 'run', batch_size=4, ntasks=1)"
        return [sys.executable, "-c", f"import probe, tokenmill; print({call})"]
    if kind == "command":
        items = map(str, range(num_items))
        return [
            TOKENMILL,
            "map",
            "--run-dir=run",
            "--batch-size=4",
            "-j1",
            shlex.join([*probe, "item"]),
            *items,
        ]
    return [TOKENMILL, "submit", "--run-dir=run", "--ntasks=2", "--", *probe, "rank", str(num_items)]


@contextlib.contextmanager
def started(folder: Path, command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Start a command, and kill what is left of it at the end of the block."""
    environment = os.environ | {MARK: str(folder)}
    with open(folder / "stdout", "w") as out, open(folder / "stderr", "a") as err:
        client = subprocess.Popen(
            command, cwd=folder, env=environment, stdout=out, stderr=err, process_group=0
        )
    try:
        yield client
    finally:
        while pids := marked_processes(MARK, str(folder)):
            for pid in pids:
                kill(pid)
        client.wait()


def stop_once(folder: Path, command: list[str], number: int, seconds: float) -> tuple[list[Entry], float]:
    """Stop a run some seconds into its work; return its part of the journal, and the time of the stop."""
    num_before = len(read_journal(folder))
    with started(folder, command) as client:
        wait_for(lambda: len(read_journal(folder)) > num_before or client.poll() is not None, "an item")
        time.sleep(seconds)
        assert client.poll() is None, f"the run has ended early: {(folder / 'stderr').read_text()[-2000:]}"
        # A terminal signals the foreground group, and a shutdown signals all processes, here the code first.
        pids = [-client.pid] if number == signal.SIGINT else marked_processes(MARK, str(folder))
        stopped_at = time.time()
        for pid in sorted(pids, reverse=True):
            kill(pid, number)
        assert client.wait(MAX_SECONDS) != 0, "a stopped run has reported success"
    return read_journal(folder)[num_before:], stopped_at


def check_stops(work: Path, kind: str, num_stops: int, seed: int) -> list[Row]:
    """Stop one run many times, let it finish, and check its results against the journal."""
    folder = work / f"seeded-{kind}"
    make_project(folder)
    (folder / "journal").touch()
    num_items = 10 + num_stops * (12 if kind == "gang" else 4)
    command = build_command(kind, num_items)
    rng = random.Random(f"{seed} {kind}")
    num_hits = 0
    safe_since: dict[int, float] = {}
    for _ in range(num_stops):
        number = rng.choice([signal.SIGINT, signal.SIGINT, signal.SIGTERM, signal.SIGTERM, signal.SIGKILL])
        entries, stopped_at = stop_once(folder, command, number, rng.uniform(0, 1.2))
        finished = [entry for entry in entries if entry.state == "whole"]
        if {entry.item for entry in entries} - {entry.item for entry in finished}:
            num_hits += 1
        # An item has surely returned once the next has begun. Only SIGKILL may lose such a result.
        limit = max(entry.time for entry in entries if entry.state == "begun" and entry.time < stopped_at)
        if number == signal.SIGKILL:
            limit = stopped_at - SAVE_SECONDS
        safe_since = {entry.item: entry.time for entry in finished if entry.time < limit} | safe_since
    (folder / "finish").touch()
    with started(folder, command) as client:
        assert client.wait(MAX_SECONDS) == 0, (folder / "stderr").read_text()[-2000:]
    results = set(re.findall(r"(?:whole|half)-\d+", (folder / "stdout").read_text()))
    wrong = results ^ {f"whole-{item}" for item in range(num_items)}
    journal = read_journal(folder)
    num_halves = sum(entry.state == "half" for entry in journal)
    rows = [
        new_row(f"{kind}, {num_stops} stops", num_hits, "cut work off", at_least=0.7 * num_stops),
        new_row(kind, num_halves, "half results returned", at_least=0.3 * num_stops),
        new_row(kind, len(wrong), "results cut off or missing", at_most=0),
    ]
    if kind != "gang":  # a script decides by itself what it repeats
        repeated = {entry.item for entry in journal if entry.time > safe_since.get(entry.item, entry.time)}
        rows.append(new_row(kind, len(repeated), f"of {len(safe_since)} finished items ran again", at_most=0))
    return rows
