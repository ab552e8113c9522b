"""Traces real processes for ``bench/file_system`` against the written records of a job of 20,000 workers.

The job has no failure or straggler, and the most files to list: every worker has its last shard, so no
thousand of commit records is folded yet.
"""

import json
import math
import os
import signal
import subprocess
import sys
import time
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.bench.file_system.trace import STRACE, Call, count_between, read_calls
from tools.lib.program import TOKENMILL
from tools.lib.runs import driver_environment, wait_until

from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.pool.agent import MAX_STANDBY_POOLS
from tokenmill.executors.attempt import TaskPosition, new_record
from tokenmill.executors.control.driver import Driver
from tokenmill.executors.control.polling import poll_until_done
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.launch import Launch, record_intent
from tokenmill.executors.run_state import JobStatus
from tokenmill.executors.sites.site import Site
from tokenmill.operations.watch import Watcher
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe, Shard, Sharding
from tokenmill.run_folder.jobs.plan import cut, dump_plan
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.quota.journals import JournalWriter

NUM_WORKERS = 20_000
NUM_NODES = 157
SHARD_SECONDS = 900.0
"""The duration that the planner gives the shards of a large job."""
_PER_NODE = 128
_NUM_SHARDS = 90_000
_LAUNCH = "0123abcd"
_LEASE_SECONDS = 60.0
_JOB = Job(
    name="extract",
    entry="tools.faults.executors.entries.upper",
    sharding=Sharding(mode="count", count=_NUM_SHARDS),
)
_RECIPE = Recipe(name="load", inputs={}, jobs=(_JOB,))


@dataclass(frozen=True, kw_only=True)
class FullTrace:
    """Calls, and calls a second, at full size."""

    plan_bytes: int
    status: int
    driver_rate: float
    standby_rate: float
    leaving: int


def _write_plan(folder: JobFolder) -> int:
    """Write a plan with names as long as those of Common Crawl; return its bytes."""
    names = (
        f"segments/1795442400123.10/warc/CC-MAIN-20261123140000-20261123170000-{number:05d}.warc.gz"
        for number in range(_NUM_SHARDS)
    )
    root = "/scratch/crawl-data/CC-MAIN-2026-47"
    files = [InputFile(url=f"{root}/{name}", name=name, num_bytes=10**9) for name in names]
    parts = cut(files, 10**9, split_files=False)
    shards = [Shard(index=index, inputs={"source": part}) for index, part in enumerate(parts)]
    plan = dump_plan({"format": 2, "identity": folder.record["identity"]}, shards, {"source": files})
    return Path(folder.at("plan.jsonl")).write_bytes(plan)


def _write_node(folder: JobFolder, first: int) -> list[dict[str, Any]]:
    """Write the records of a pool; return the heartbeats of its workers."""
    tasks = range(first, min(first + _PER_NODE, NUM_WORKERS))
    shards = range(first * _NUM_SHARDS // NUM_WORKERS, tasks.stop * _NUM_SHARDS // NUM_WORKERS)
    files = folder.attempt_files
    files.journal = JournalWriter(folder.url, _LAUNCH, first)
    heartbeats = []
    folded: dict[int, dict[str, str]] = {}
    for shard in shards:
        task = tasks[shard % len(tasks)]
        record = new_record(folder, Shard(index=shard, inputs={}), TaskPosition(launch=_LAUNCH, index=task))
        if shard >= shards.stop - len(tasks):
            folder.lease(_LAUNCH, shard, {"task": task})
            folder.write_attempt(record)
            heartbeats.append(
                {"task": task, "shard": shard, "generation": 0, "state": "working", "seconds": 60}
            )
            continue
        record |= {"outcome": "done", "seconds": SHARD_SECONDS, "counters": {"documents": 1}}
        files.add_to_journal(record)
        Path(folder.done_url(shard)).parent.mkdir(parents=True, exist_ok=True)
        Path(folder.done_url(shard)).write_text(json.dumps(record))
        folded.setdefault(shard // 100, {})[files.record_path(shard, record["attempt"], 0)] = json.dumps(
            record
        )
    for hundred, records in folded.items():
        path = Path(folder.at("folded", f"{hundred // 10:05d}", f"{hundred:04d}-{first}.zip"))
        path.parent.mkdir(parents=True, exist_ok=True)
        with zipfile.ZipFile(path, "w") as archive:
            for name, text in records.items():
                archive.writestr(name, text)
    return sorted(heartbeats, key=lambda each: each["task"])


class _WrittenJob:
    """The job's folder, whose pools go on sending heartbeats."""

    def __init__(self, work: Path) -> None:
        self.run = work / "run"
        self._work = work
        nodes = lay_out(_RECIPE, str(self.run))
        prepare_run(_RECIPE, str(self.run), nodes, retry_failed=False, is_successor=False)
        self.folder = nodes["extract"].folder
        self.plan_bytes = _write_plan(self.folder)
        record_intent(Launch(token=_LAUNCH, folder=self.folder, num_tasks=NUM_WORKERS), "slurm")
        self._pools = [_write_node(self.folder, first) for first in range(0, NUM_WORKERS, _PER_NODE)]

    def send_heartbeats(self) -> None:
        node = {
            "host": "node",
            "machine": "other",
            "pid": 1,
            "number": time.time_ns(),
            "uptime_seconds": 3600,
        }
        for workers in self._pools:
            self.folder.heartbeat_files.write_pool(_LAUNCH, node, workers)

    def start(self, name: str, *command: str | Path) -> "subprocess.Popen[bytes]":
        self.send_heartbeats()
        with (self._work / f"{name}.out").open("wb") as log:
            words = [*STRACE, str(self._work / f"{name}.trace"), *map(str, command)]
            return subprocess.Popen(words, env=driver_environment(), stdout=log, start_new_session=True)

    def start_pool(self, name: str, first: int) -> "subprocess.Popen[bytes]":
        """Start a further pool, which finds every shard taken."""
        options = f"--launch {_LAUNCH} --workers 16 --first-task {first} --num-tasks {first + 16}".split()
        module = "tokenmill.backends.slurm.packing.pool"
        return self.start(name, sys.executable, "-m", module, "--job-folder", self.folder.url, *options)

    def finish(self, name: str, process: "subprocess.Popen[bytes]", code: int = 0) -> list[Call]:
        """Wait for a process; return its calls in the run's folder."""
        while not wait_until(lambda: process.poll() is not None, 10):
            self.send_heartbeats()
        if process.returncode != code:
            sys.exit(
                f"{name} has ended with {process.returncode}: {(self._work / f'{name}.out').read_text()}"
            )
        return [
            call for call in read_calls(self._work / f"{name}.trace", self.run) if str(self.run) in call.path
        ]


def trace_full_size(work: Path) -> FullTrace:
    """Write the job, and trace the processes that look at all of it."""
    job = _WrittenJob(work)
    status = job.finish("status", job.start("status", TOKENMILL, "status", job.run, "--json"))
    [shown] = json.loads((work / "status.out").read_text())["jobs"]
    expected = {"done": _NUM_SHARDS - NUM_WORKERS, "running": NUM_WORKERS}
    if shown["alive"] != NUM_WORKERS or shown["usage"]["attempts"] != expected:
        sys.exit(f"the status is wrong: {shown}")
    for slot in range(1, MAX_STANDBY_POOLS):
        job.folder.lease(f"{_LAUNCH}.hands", slot, {"task": 0})
    standby = job.start_pool("standby", NUM_WORKERS)
    try:
        driver = job.finish("driver", job.start("driver", sys.executable, "-m", __name__, job.run))
        ended = time.time()
        leaving = job.finish("leaving", job.start_pool("leaving", NUM_WORKERS + 16))
    finally:
        os.killpg(standby.pid, signal.SIGTERM)
    standing_by = job.finish("standby", standby, 85)
    return FullTrace(
        plan_bytes=job.plan_bytes,
        status=len(status),
        driver_rate=count_between(driver, ended - _LEASE_SECONDS, math.inf) / _LEASE_SECONDS,
        standby_rate=MAX_STANDBY_POOLS
        * count_between(standing_by, ended - _LEASE_SECONDS, ended)
        / _LEASE_SECONDS,
        leaving=len(leaving),
    )


class _RunningQueue(LocalExecutor):
    """Stands in for SLURM, in whose queue the launch runs."""

    queues = True
    poll_seconds = Site.poll_seconds

    def live(self, launches: Sequence[Launch]) -> set[str]:
        return {_LAUNCH}


def _drive(run: str) -> None:
    """Drive the run for two leases with a display, of which the second is counted."""
    watcher = Watcher(run)
    deadline = time.monotonic() + 2 * _LEASE_SECONDS

    def show(statuses: Sequence[JobStatus]) -> None:
        if time.monotonic() > deadline:
            os._exit(0)
        if watcher.is_due():
            watcher.poll(statuses)

    poll_until_done(Driver(lay_out(_RECIPE, run), _RunningQueue()), run, show, None)


if __name__ == "__main__":
    _drive(sys.argv[1])
