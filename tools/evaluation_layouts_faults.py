"""An evaluation on SLURM that loses tasks, a node and its driver in the middle: what is asked again?"""

import contextlib
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from evaluation_layouts_runs import Found, Layout, Study, environment, row
from faults_cluster import Cluster, environment_of
from faults_harness import wait_until

from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.run_state import folders_of

DISTURBED = Layout(name="disturbed", num_shards=6, num_tasks=6)
SECONDS, STOP_AFTER = 0.5, 8
"""Least time for an answer, and answers before a task waits to be disturbed."""
START_SECONDS = 600.0


@dataclass(frozen=True, kw_only=True)
class Disturbed:
    """The evaluation that is disturbed."""

    study: Study
    """Its model and items."""
    cluster: Cluster
    """Where it runs."""
    placement: Sequence[str]
    """Words of the command line that choose the cluster."""

    @property
    def folder(self) -> JobFolder:
        """Folder of the job."""
        return folders_of(str(self.study.folder), DISTURBED.name)[DISTURBED.name]

    def rows(self, reference: Found) -> list[dict[str, Any]]:
        """Start, disturb, resume, count."""
        recipe = self.study.recipe(DISTURBED.name, self._jobs())
        driver = self._tokenmill("run", str(recipe), "--run-dir", str(self.study.folder), *self.placement)
        try:
            wait_until(
                lambda: driver.poll() is not None or len(self._waiting()) == DISTURBED.num_tasks,
                START_SECONDS,
            )
            assert driver.poll() is None, (self.study.folder.parent / "run.out").read_text()
            num_lost = self._disturb()
        finally:
            driver.kill()
            driver.wait()
        (Path(self.folder.url) / "go").touch()
        code = self._tokenmill("resume", str(self.study.folder)).wait()
        assert not self.cluster.start(), "the cluster did not mend"
        return [
            row("disturbed: exit code of tokenmill resume", code, "", at_most=0),
            *self._counted(len(reference.records), num_lost),
            *self.study.found(DISTURBED).rows(DISTURBED.name, reference),
        ]

    def _jobs(self) -> dict[str, Any]:
        jobs = self.study.jobs_of(DISTURBED)
        job = jobs[DISTURBED.name]
        job["entry"] = "evaluation_layouts_entry.run"
        job["config"] = {"evaluation": job["config"], "seconds": SECONDS, "stop_after": STOP_AFTER}
        job["resources"] |= {"cpus": 4, "lease_seconds": 20.0}  # two tasks to a node
        return jobs

    def _tokenmill(self, *words: str) -> "subprocess.Popen[bytes]":
        with (self.study.folder.parent / f"{words[0]}.out").open("wb") as out:
            return subprocess.Popen(
                [sys.executable, "-m", "tokenmill.cli", *words, "--quiet"],
                env=environment(self.cluster),
                stdout=out,
                stderr=subprocess.STDOUT,
            )

    def _asked(self) -> dict[str, list[str]]:
        """Attempt -> items that it asked."""
        notes = Path(self.folder.url).glob("asked/*.txt")
        return {path.name.partition(".")[0]: path.read_text().splitlines() for path in notes}

    def _waiting(self) -> dict[str, int]:
        """Attempt that waits to be disturbed -> its process."""
        asked = self._asked()
        return {
            record["attempt"]: record["pid"]
            for record in self.folder.attempts()
            if len(asked.get(record["attempt"], ())) >= STOP_AFTER and record["outcome"] == "running"
        }

    def _disturb(self) -> int:
        """Lose a node with its tasks, and two tasks elsewhere; gives the number of tasks."""
        nodes = {pid: environment_of(pid).get("SLURMD_NODENAME", "") for pid in self._waiting().values()}
        lost = min(nodes.values())
        others = [pid for pid, node in nodes.items() if node != lost]
        assert len(others) > 2, f"all tasks run on few nodes: {Counter(nodes.values())}"
        victims = [*others[:2], *self.cluster.node_processes(lost)]
        self.cluster.kill(f"slurmd.{lost}")
        for pid in victims:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return len(nodes) - len(others) + 2

    def _counted(self, num_items: int, num_lost: int) -> list[dict[str, Any]]:
        """Rows of what was asked in total."""
        asked = Counter(item for items in self._asked().values() for item in items)
        again = asked.total() - len(asked)
        print(f"disturbed: {num_lost} tasks lost, {asked.total()} answers to {num_items} items and texts")
        return [
            row("disturbed: items and texts that were asked", len(asked), "items", at_least=num_items),
            row(
                f"disturbed: asked again after the loss of {num_lost} tasks", again, "items", at_most=num_lost
            ),
        ]
