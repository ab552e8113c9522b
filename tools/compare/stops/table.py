"""The cells of tools.compare.stops: one kind of code under one event, started by tokenmill or its oracle."""

import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from tools.lib.cluster import Cluster, running_cluster
from tools.lib.program import TOKENMILL, TOOLS

KINDS = ("function", "command", "gang")
EVENTS = ("time limit", "early signal", "preemption", "scancel", "Ctrl-C", "killed rank", "exception")
NOTICE_SECONDS = 10
MAX_SECONDS = 1200
MAP = """
import probe, tokenmill
print("result:" + tokenmill.map(probe.meet_event, [{event!r}], "run", site="site.yaml", **{options!r})[0])
"""
SUBMITIT = """
import probe, submitit
executor = submitit.SlurmExecutor("run")
executor.update_parameters(signal_delay_s={seconds}, mem="100M", **{options!r})
print("result:" + executor.submit(probe.meet_event, {event!r}).result())
"""


def wait_for(condition: Callable[[], object], what: str) -> None:
    """Wait until a condition holds, or raise TimeoutError."""
    end = time.monotonic() + MAX_SECONDS
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(0.05)


def make_project(folder: Path) -> None:
    """Make a user's folder that holds the probe."""
    folder.mkdir(parents=True)
    shutil.copy(TOOLS / "compare/stops/probe.py", folder / "probe.py")


@dataclass(frozen=True)
class Cell:
    """One kind of code under one event."""

    kind: str
    event: str
    is_oracle: bool

    def build_command(self) -> list[str]:
        """Return the command that a user would type."""
        options = {"partition": "cpu", "exclude": "n3,n4", "time": "20"}
        if self.event == "preemption":
            options |= {"partition": "low", "exclude": "n1,n2"}
        if self.event in ("time limit", "early signal"):
            options["time"] = "2"
        if self.kind == "function" and self.is_oracle:
            text = SUBMITIT.format(event=self.event, options=options, seconds=NOTICE_SECONDS)
            return [sys.executable, "-c", text]
        if self.event == "early signal":
            name = "USR2" if self.kind == "function" else "USR1"  # submitit's signal is USR2
            options["signal"] = f"{name}@{NOTICE_SECONDS}"
        if self.kind == "function":
            return [sys.executable, "-c", MAP.format(event=self.event, options=options)]
        if self.kind == "gang":
            options["nodes"] = "2"
        flags = [f"--{name}={value}" for name, value in options.items()]
        probe = [sys.executable, "probe.py", self.kind, self.event]
        if self.is_oracle:
            flags += ["--wait", "--mem=100M", "--output=slurm.out", "--open-mode=append"]
            return ["sbatch", *flags, f"--wrap=srun --kill-on-bad-exit {shlex.join(probe)}"]
        flags += ["--site=site.yaml", "--run-dir=run"]
        if self.kind == "gang":
            return [TOKENMILL, "submit", *flags, "--", *probe]
        return [TOKENMILL, "map", *flags, shlex.join(probe[:-1]), ":::", self.event]


class Table:
    """Runs cells concurrently, since they mostly sleep."""

    def __init__(self, cluster: Cluster, work: Path, cells: list[Cell]) -> None:
        self._cluster = cluster
        self._work = work
        self._starting = threading.Semaphore(6)  # more would use up a time limit with their imports
        num_preempted = sum(cell.event == "preemption" for cell in cells)
        self._preemption = threading.Barrier(max(1, num_preempted), self._preempt, MAX_SECONDS)

    def _preempt(self) -> None:
        self._cluster.preempt("n3,n4")

    def run(self, cell: Cell) -> dict[str, str]:
        """Start a cell, cause its event, and return what a user sees."""
        name = re.sub(r"\W+", "-", f"{cell.kind} {cell.event} {'oracle' if cell.is_oracle else 'own'}")
        folder = self._work / name
        make_project(folder)
        (folder / "site.yaml").write_text(f"signal_seconds: {NOTICE_SECONDS}\npoll_seconds: 3\n")
        starts = [folder / f"started-0-{rank}" for rank in range(2 if cell.kind == "gang" else 1)]
        with self._starting, open(folder / "stdout", "w") as out, open(folder / "stderr", "w") as err:
            client = subprocess.Popen(
                cell.build_command(), cwd=folder, env=self._cluster.environment, stdout=out, stderr=err
            )
            wait_for(lambda: all(map(Path.exists, starts)) or client.poll() is not None, name)
        try:
            assert starts[0].exists(), f"{name} has not started: {(folder / 'stderr').read_text()}"
            time.sleep(3)  # a map logs the output of a command only after some seconds
            job = starts[0].read_text().strip()
            self._cause_event(cell, client, job)
            code = client.wait(MAX_SECONDS)
        finally:
            client.kill()
        if cell.event == "Ctrl-C":
            time.sleep(5)
            (folder / "finish").touch()
        while self._cluster.client("squeue", "--noheader", f"--jobs={job}"):
            time.sleep(2)
        seen = self._observe(cell, folder, code)
        print(f"{name}: {seen}", file=sys.stderr, flush=True)
        return seen

    def _cause_event(self, cell: Cell, client: subprocess.Popen[bytes], job: str) -> None:
        if cell.event == "preemption":
            self._preemption.wait()
        elif cell.event == "scancel":
            self._cluster.client("scancel", job)
        elif cell.event == "Ctrl-C":
            client.send_signal(signal.SIGINT)

    def _observe(self, cell: Cell, folder: Path, code: int) -> dict[str, str]:
        """Return the signals, files and output of the first start, and the outcome of all starts."""
        printed = (folder / "stdout").read_text()
        if cell.is_oracle:
            logs = "".join(file.read_text() for file in [*folder.rglob("*.out"), *folder.rglob("*.err")])
            printed += logs
        else:
            command = [TOKENMILL, "logs", "run", "script" if cell.kind == "gang" else "map"]
            logs = subprocess.check_output(command, cwd=folder, env=self._cluster.environment, text=True)
        signals = ["+".join(file.read_text().split()) for file in sorted(folder.glob("signals-0-*"))]
        results = [] if cell.event == "Ctrl-C" else re.findall(r"result:(\w+)", printed)
        return {
            "signals": " ".join(signals),
            "files": " ".join(sorted(file.name for file in folder.glob("saved-0-*"))),
            "output": " ".join(sorted(set(re.findall(r"probe:(\w+-0-\d)", logs + printed)))),
            "starts": str(len(list(folder.glob("started-*-0")))),
            "result": "".join(results[-1:]),
            "exit code": str(code if code >= 0 else 128 - code),
        }


def observe_cells(work: Path, cells: list[Cell]) -> dict[Cell, dict[str, str]]:
    """Run all cells on a new cluster."""
    with (
        ThreadPoolExecutor(len(cells)) as pool,
        running_cluster(
            accounting=True, options=("--cpus=64", "--memory=256000", "--slurmd-timeout=60")
        ) as cluster,
    ):
        return dict(zip(cells, pool.map(Table(cluster, work, cells).run, cells), strict=True))
