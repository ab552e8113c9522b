"""An evaluation on SLURM that loses tasks, a node and its driver midway; counts the repeated items."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.compare.evaluation_layouts.runs import Layout, Outputs, Study
from tools.lib.cluster import Cluster
from tools.lib.program import Row, new_row
from tools.lib.runs import running_driver, wait_until

from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

DISTURBED = Layout(name="disturbed", num_shards=6, num_tasks=6)
SECONDS, STOP_AFTER = 0.5, 8
"""Delay of every answer, and answers before a task pauses."""
START_SECONDS = 600.0


@dataclass(frozen=True, kw_only=True)
class Disturbed:
    """The evaluation that is disturbed."""

    study: Study
    cluster: Cluster
    placement: Sequence[str]
    """CLI options that select the cluster."""

    @property
    def folder(self) -> JobFolder:
        """Folder of the job."""
        return folders_of(str(self.study.folder), DISTURBED.name)[DISTURBED.name]

    def rows(self, reference: Outputs) -> list[Row]:
        """Start, disturb, resume, count."""
        recipe = self.study.recipe(DISTURBED.name, self._jobs())
        run, log = self.study.folder, self.study.folder.parent / "run.out"
        args = ("run", str(recipe), "--run-dir", str(run), *self.placement)
        with running_driver(*args, log=log, cluster=self.cluster) as driver:
            count = DISTURBED.num_tasks
            wait_until(lambda: driver.poll() is not None or len(self._waiting()) == count, START_SECONDS)
            assert driver.poll() is None, log.read_text()
            num_lost = self.cluster.lose_tasks(self._waiting().values(), 2)
            assert num_lost < count, "all tasks run on too few nodes"
        (Path(self.folder.url) / "go").touch()
        with running_driver("resume", run, log=log.with_stem("resume"), cluster=self.cluster) as driver:
            code = driver.wait()
        assert not self.cluster.start(), "the cluster did not recover"
        return [
            new_row("disturbed: exit code of tokenmill resume", code, "", at_most=0),
            *self._count_rows(len(reference.records), num_lost),
            *self.study.outputs(DISTURBED).rows(DISTURBED.name, reference),
        ]

    def _jobs(self) -> dict[str, Any]:
        jobs = self.study.jobs_of(DISTURBED)
        job = jobs[DISTURBED.name]
        job["entry"] = "tools.compare.evaluation_layouts.entry.run"
        job["config"] = {"evaluation": job["config"], "seconds": SECONDS, "stop_after": STOP_AFTER}
        job["resources"] |= {"cpus": 4, "lease_seconds": 20.0}  # two tasks to a node
        return jobs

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

    def _count_rows(self, num_items: int, num_lost: int) -> list[Row]:
        """Rows of what was asked in total."""
        asked = Counter(item for items in self._asked().values() for item in items)
        again = asked.total() - len(asked)
        print(f"disturbed: {num_lost} tasks lost, {asked.total()} answers to {num_items} items and texts")
        return [
            new_row("disturbed: items and texts that were asked", len(asked), "items", at_least=num_items),
            new_row(
                f"disturbed: asked again after the loss of {num_lost} tasks", again, "items", at_most=num_lost
            ),
        ]
