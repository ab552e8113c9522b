"""Runs a script of tools.compare.datatrove_scripts under either executor, and kills a worker of tokenmill."""

import contextlib
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.compare.datatrove_scripts.examples import Example
from tools.lib.cluster import Cluster, is_dead, kill, marked_processes, node_of, parent_of
from tools.lib.program import ROOT
from tools.lib.runs import PROCESSES, Process, slurm_options, wait_until

from tokenmill.run_folder.reading import folders_of

HOOK = Path(__file__).with_name("hook")
MAX_SECONDS = 1200
Facts = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class Lab:
    """The folder, interpreter and cluster of the scripts."""

    folder: Path
    python: Path
    cluster: Cluster

    @property
    def current(self) -> Path:
        """The working directory of every side, since datatrove writes absolute paths into documents."""
        return self.folder / "current"

    @property
    def notes(self) -> Path:
        """All that is not the script's output: the observer's notes, the log and tokenmill's run."""
        return self.folder / "notes"

    @property
    def variables(self) -> dict[str, str]:
        """Variables of both sides: the observer, one thread, and no downloads."""
        return {
            "PATH": f"{self.python.parent}:{self.cluster.environment['PATH']}",
            "PYTHONPATH": f"{HOOK}:{ROOT / 'src'}",
            "SCRIPTS_NOTES": str(self.notes),
            "OMP_NUM_THREADS": "1",
            "TOKENIZERS_PARALLELISM": "false",
            "HF_HUB_OFFLINE": "1",
            "HF_ASSETS_CACHE": str(self.folder / "input/assets"),
            "TLDEXTRACT_CACHE": str(self.folder / "input/suffixes"),
            "TLDEXTRACT_PUBLIC_SUFFIX_LIST_URLS": " ",
        }

    def run(self, example: Example, text: str, side: str, target: Path, *, with_kill: bool = False) -> None:
        """Run a script, and leave ``files``, ``notes`` and ``facts.json`` in the folder ``target``."""
        for folder in (self.current, self.notes, target):
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
        (self.notes / "script.py").write_text(text)
        facts: Facts = {}
        before = _reap()
        with self._start(example, side, with_kill=with_kill) as driver:
            if with_kill:
                facts["kill"] = self._kill_worker(driver)
            wait_until(lambda: driver.poll() is not None and self._is_queue_done(), MAX_SECONDS, step=1)
            facts["exit_code"] = driver.poll()
            wait_until(lambda: not self._list_processes(), 10, step=0.5)
            facts["num_left"] = len(self._list_processes())
        in_slurm = sum_noted_seconds(self.notes)
        facts["executor"] = "slurm" if in_slurm else "processes"
        facts["seconds"] = _reap() - before + in_slurm
        self.current.rename(target / "files")
        self.notes.rename(target / "notes")
        (target / "facts.json").write_text(json.dumps(facts))

    @contextlib.contextmanager
    def _start(self, example: Example, side: str, *, with_kill: bool) -> Iterator[Process]:
        variables = self.variables
        command = [str(self.python)]
        if with_kill:
            variables["SCRIPTS_HELD_BLOCK"] = example.held_block
        if side != "datatrove":
            slurm = slurm_options(self.notes / "site.yaml", variables=variables)
            command = [str(self.python.with_name("tokenmill")), "datatrove", "--run-dir", f"{self.notes}/run"]
            command += slurm if side == "slurm" else PROCESSES
        separator = [] if side == "datatrove" else ["--"]
        command += [str(self.notes / "script.py"), *separator, *example.arguments]
        with (self.notes / "log").open("wb") as log:
            environment = self.cluster.environment | variables
            driver = subprocess.Popen(command, cwd=self.current, env=environment, stdout=log, stderr=log)
        try:
            yield driver
        finally:
            driver.kill()
            driver.wait()
            self.cluster.client("scancel", "--me")
            for pid in self._list_processes():
                kill(pid)

    def _list_processes(self) -> list[int]:
        return marked_processes("SCRIPTS_NOTES", str(self.notes))

    def _is_queue_done(self) -> bool:
        """Whether datatrove's jobs have ended; after a failure, the later ones stay queued for ever."""
        reasons = self.cluster.client("squeue", "-h", "-o", "%r").split()
        return not reasons or "DependencyNeverSatisfied" in reasons

    def _kill_worker(self, driver: Process) -> Facts:
        """Kill the worker of the rank that the observer holds; returns nothing unless it was running."""
        held = self.notes / "held"
        wait_until(lambda: held.exists() or driver.poll() is not None, MAX_SECONDS, step=0.2)
        if not held.exists():
            return {}
        facts: Facts = json.loads((self.notes / "claimed").read_text())
        # The kernel says which rank this is: a rank has its log open while it runs.
        files = [path.resolve() for path in Path(f"/proc/{facts['pid']}/fd").iterdir()]
        matches = (re.fullmatch(r"(.*)/logs/task_(\d+)\.log", str(path)) for path in files)
        log = next(filter(None, matches), None)
        worker = self._find_worker(facts["pid"])
        facts["node"] = node_of(worker)
        if log and worker and not Path(log[1], "completions", log[2]).exists() and kill(worker):
            facts["completion"] = os.path.relpath(Path(log[1], "completions", log[2]), self.current)
            facts["has_died"] = wait_until(lambda: is_dead(worker))
        held.unlink()
        return facts if facts.get("has_died") else {}

    def _find_worker(self, pid: int) -> int:
        """Return a rank's process, or its nearest ancestor, that has a heartbeat in the run; else 0."""
        jobs = folders_of(str(self.notes / "run")).values()
        launches = [job.heartbeats(launch) for job in jobs for launch in job.launch_order()]
        workers = {heartbeat["pid"] for tasks in launches for heartbeat in tasks.values()}
        while pid and pid not in workers:
            pid = parent_of(pid)
        return pid


def sum_noted_seconds(folder: Path) -> float:
    """Return the CPU seconds of SLURM's tasks. A parent's note includes its children, which count once."""
    notes = {int(path.stem): json.loads(path.read_text()) for path in folder.glob("*.seconds")}
    return sum(float(note["seconds"]) for note in notes.values() if note["parent"] not in notes)


def _reap() -> float:
    """Return the CPU seconds of all descendants that have ended."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    return sum(os.times()[2:4])
