"""A run whose training is disturbed at the steps where it pauses, and its counters."""

import json
import os
import re
import shutil
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tools.lib import injection
from tools.lib.cluster import Cluster
from tools.lib.program import NO_PEER, Row, new_row
from tools.lib.runs import Process, running_driver

from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

END_SECONDS = 600.0
"""Timeout of a driver."""


@dataclass(frozen=True, kw_only=True)
class Fault:
    """An action taken when training pauses at a step."""

    step: int
    act: "Callable[[GangRun, Mapping[str, Any]], None]"
    """Called with the run and the marker that rank 0 wrote."""


@dataclass(kw_only=True)
class GangRun:
    """One run with one driver."""

    name: str
    folder: Path
    executor: Sequence[str]
    """CLI options that select the executor."""
    cluster: Cluster | None = None
    """The cluster; None if it is not on SLURM."""
    seconds: float = field(default=0.0, init=False)
    """Wall time."""
    output: str = field(default="", init=False)
    """Output of the driver."""
    code: int = field(default=0, init=False)
    """The driver's exit code."""

    def execute(self, recipe: Path, faults: Sequence[Fault] = ()) -> "GangRun":
        """Run a recipe to its end, disturbing it on the way."""
        shutil.rmtree(self.folder, ignore_errors=True)
        began, log = time.monotonic(), self.folder.parent / f"{self.name}.out"
        args = ("run", str(recipe), "--run-dir", str(self.folder), *self.executor)
        with running_driver(*args, log=log, cluster=self.cluster) as driver:
            for fault in faults:
                if marker := self._wait_for_hold(fault.step, driver):
                    injection.act(fault.act, self, marker)
            self.code = driver.wait(END_SECONDS)
        self.seconds, self.output = time.monotonic() - began, log.read_text(errors="replace")
        print(f"{self.name}: driver ended with {self.code} after {self.seconds:.0f} s", flush=True)
        return self

    def _wait_for_hold(self, step: int, driver: Process) -> dict[str, Any] | None:
        """The marker that rank 0 writes when it pauses; None if the driver ends first."""
        while driver.poll() is None:
            for path in self.folder.glob(f"jobs/train-*/holds/{step}.json"):
                value: dict[str, Any] = json.loads(path.read_text())
                return value
            time.sleep(0.02)
        return None

    @property
    def train(self) -> JobFolder:
        """Folder of the training job."""
        return folders_of(str(self.folder))["train"]

    def num_launches(self) -> int:
        """Number of launches of the training job."""
        return len(self.train.launch_order())

    def requeues(self) -> int:
        """Number of times that SLURM requeued the training job."""
        assert self.cluster is not None
        total = 0
        for path in self.folder.glob("jobs/train-*/submissions/*/receipt*.json"):
            output = self.cluster.client("scontrol", "show", "job", json.loads(path.read_text())["job_id"])
            total += sum(int(number) for number in re.findall(r"Restarts=(\d+)", output)[:1])
        return total

    def restarts(self) -> int:
        """Number of attempts that a supervisor started after a failed one."""
        attempts = {record["attempt"] for record in self.train.attempts()}
        return sum(bool(re.search(r"n\d+$", attempt)) for attempt in attempts)

    def steps_redone(self, num_steps: int) -> int:
        """Number of steps executed beyond ``num_steps``."""
        traces = [json.loads(path.read_text()) for path in self.folder.glob("jobs/train-*/trace/*.json")]
        return sum(map(len, traces)) - num_steps

    def print_attempts(self) -> None:
        """Print rank 0's attempts, oldest first, and the driver's output if it failed."""
        records = [record for record in self.train.attempts() if record["rank"] == 0]
        names = [f"{record['attempt'].partition('-')[2]} {record['outcome']}" for record in records]
        print(f"{self.name}: attempts of rank 0: {', '.join(names)}", flush=True)
        if self.code:
            print(self.output, flush=True)


@dataclass(frozen=True, kw_only=True)
class Starts:
    """Expected starts of the training; after each fault, one of driver, SLURM and supervisor restarts it."""

    launches: int
    """By the driver."""
    requeues: int = 0
    """By SLURM."""
    restarts: int = 0
    """By the supervisor, inside the allocation."""
    either: int = 0
    """Events after which it depends on how long the processes take to end after their notice."""

    def rows(self, run: GangRun) -> list[Row]:
        """Rows of a run on SLURM."""
        launches, requeues = run.num_launches(), run.requeues()
        print(f"{run.name}: {launches} launches by the driver, {requeues} requeues by SLURM", flush=True)
        total = self.launches + self.requeues + self.either
        limit = {"at_most": self.requeues + self.either} if self.either else {"exactly": self.requeues}
        return [
            row(f"{run.name}: starts by driver or SLURM", launches + requeues, "starts", exactly=total),
            row(f"{run.name}: of them by SLURM", requeues, "requeues", **limit),
            row(
                f"{run.name}: restarts inside the allocation", run.restarts(), "steps", exactly=self.restarts
            ),
        ]


def preempt(run: GangRun, marker: Mapping[str, Any]) -> None:
    """Preempt the gang on rank 0's node."""
    assert run.cluster is not None
    run.cluster.preempt(marker["node"])


def kill_rank(rank: int) -> Callable[[GangRun, Mapping[str, Any]], None]:
    """Kill one rank with signal 9."""

    def act(run: GangRun, marker: Mapping[str, Any]) -> None:
        mine = [record for record in run.train.attempts() if record["attempt"] == marker["attempt"]]
        os.kill(next(int(record["pid"]) for record in mine if record["rank"] == rank), signal.SIGKILL)

    return act


def lose_node(*, zombie: bool) -> Callable[[GangRun, Mapping[str, Any]], None]:
    """Take rank 0's node away: its daemon, and the ranks too unless they live on as zombies."""

    def act(run: GangRun, marker: Mapping[str, Any]) -> None:
        assert run.cluster is not None
        run.cluster.kill_node(marker["node"], zombie=zombie)

    return act


def wait(run: GangRun, marker: Mapping[str, Any]) -> None:
    """Do nothing: the time limit will come."""


def row(work: str, value: float, unit: str, *, exactly: float | None = None, at_most: float = 0) -> Row:
    """Result row with an exact value or an upper limit."""
    limit = {"at_most": at_most} if exactly is None else {"at_least": exactly, "at_most": exactly}
    return new_row(work, value, unit, **NO_PEER | limit)
