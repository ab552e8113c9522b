"""Check that batch inference survives lost tasks: 2,000 rows, 16 array tasks, a local SLURM cluster.

In the middle of their work four tasks are killed, and a node is lost with all of its tasks. In the end every
row must exist once, with the text that one process generates, and only rows in flight may be restarted.

python -m tools.faults.batch
python -m tools.faults.batch --rows 400 --work runs/batch-faults
"""

import argparse
import json
import shutil
import sys
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.lib import injection
from tools.lib.cluster import Cluster, running_cluster
from tools.lib.program import Row, new_row, report, work_folder
from tools.lib.runs import (
    driver_environment,
    output_files,
    print_versions,
    run_cli,
    running_driver,
    slurm_options,
    training_jobs,
    wait_until,
    write_yaml,
)
from tools.lib.tasks import piece_of

from tokenmill.data.readers import read_documents
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

NUM_TASKS, NUM_KILLED, MAX_ROWS = 16, 4, 8
"""Tasks; tasks killed besides those of the lost node; rows that a task generates at once."""
START_SECONDS, END_SECONDS = 900.0, 1800.0
WORDS = ("river", "stone", "light", "garden", "window", "paper", "summer", "table", "music", "road", "bread")


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--rows", type=int, default=2000, help="rows (2,000)")
    parser.add_argument("--work", type=Path, help="folder of the runs, kept (default: a temporary one)")
    options = parser.parse_args()
    if options.rows < 10 * NUM_TASKS:
        parser.error(f"--rows {options.rows}: expected {10 * NUM_TASKS} or more, ten for each task")
    return options


@dataclass(frozen=True, kw_only=True)
class Batch:
    """The batch, answered by one process and by many tasks, in one run folder."""

    work: Path
    num_rows: int

    def write_input(self) -> None:
        """Write the rows, which are also the training data, and remove an earlier run."""
        shutil.rmtree(self.work / "run", ignore_errors=True)
        size = len(WORDS)
        texts = [
            f"{WORDS[n % size]} and {WORDS[n // size % size]} of the {WORDS[n * 5 % size]} {n}"
            for n in range(self.num_rows)
        ]
        lines = [json.dumps({"id": f"row-{n}", "text": text}) + "\n" for n, text in enumerate(texts)]
        (self.work / "rows.jsonl").write_text("".join(lines))

    def recipe(self, *names: str) -> Path:
        """The recipe with the job of one process, that of many tasks, or both."""
        trainer = {"preset": "test", "seq_len": 64, "batch_size": 8, "num_steps": 20}
        trainer["schedule"] = {"warmup_steps": 2}
        jobs = training_jobs("rows", 400, 0.0, trainer) | {name: self._job(name) for name in names}
        value = {"name": "batch_faults", "inputs": {"rows": str(self.work / "rows.jsonl")}, "jobs": jobs}
        return write_yaml(self.work / f"{names[-1]}.yaml", value)

    def _job(self, name: str) -> dict[str, Any]:
        sampling = {"temperature": 1.0, "seed": 3}
        config: dict[str, Any] = {"max_new_tokens": 8, "max_rows": MAX_ROWS, "sampling": sampling}
        inputs = {"documents": "rows", "checkpoint": "train.checkpoint", "tokenizer": "tokenizer.tokenizer"}
        job = {"entry": "tokenmill.inference.batch.job.run", "inputs": inputs, "config": config}
        job["tolerance"] = {"broken_share": 0.1}  # so small a model sometimes generates nothing
        if name == "one":
            return job | {"sharding": {"mode": "whole"}}
        num_bytes = (self.work / "rows.jsonl").stat().st_size
        job["entry"] = "tools.faults.batch.entry.run"
        job["config"] = {"batch": config, "stop_after": self.num_rows // NUM_TASKS // 3}
        job["sharding"] = {"over": "documents", "target_bytes": -(-num_bytes // NUM_TASKS)}
        resources = {"tasks": NUM_TASKS, "cpus": 2, "memory_bytes": 1_000_000_000, "lease_seconds": 20.0}
        return job | {"resources": resources}

    def folder(self, name: str) -> JobFolder:
        """Folder of a job."""
        return folders_of(str(self.work / "run"), name)[name]

    def texts(self, name: str) -> list[Mapping[str, Any]]:
        """Rows that a job has written, with their answers or with the reason why there is none."""
        pieces = [piece_of(path, name=str(path)) for path in output_files(self.folder(name)).values()]
        rows = [{"id": one.id, **one.metadata} for one in read_documents(pieces)]
        # A rejected row also keeps its place in the table, with an empty answer.
        return [row for row in rows if row.get("answer", "") is not None]


def disturb(batch: Batch, cluster: Cluster) -> list[int]:
    """Kill a node with its tasks, and four tasks elsewhere; returns the process ids of all tasks."""
    folder = Path(batch.folder("many").url)
    if not wait_until(lambda: len(list(folder.glob("begun/*.waits"))) == NUM_TASKS, START_SECONDS):
        sys.exit(f"error: the tasks do not work: {(batch.work / 'many.out').read_text()[-3000:]}")
    running = [each["pid"] for each in batch.folder("many").attempts() if each["outcome"] == "running"]
    cluster.lose_tasks(running, NUM_KILLED)
    (folder / "go").touch()
    return running


def judge(batch: Batch, code: int, num_lost: int) -> list[Row]:
    """Rows of the result."""
    many, one = batch.texts("many"), {text["id"]: text for text in batch.texts("one")}
    notes = Path(batch.folder("many").url).glob("begun/*.txt")
    begun = Counter(name for path in notes for name in path.read_text().splitlines())
    different = sum(text != one.get(text["id"]) for text in many)
    return [
        new_row("exit code of the run", code, "", at_most=0),
        new_row("tasks lost", num_lost, "tasks", at_least=NUM_KILLED + 1),
        new_row("rows with a result", len({text["id"] for text in many}), "rows", at_least=batch.num_rows),
        new_row(
            "rows that are there twice", len(many) - len({text["id"] for text in many}), "rows", at_most=0
        ),
        new_row("texts that differ from those of one process", different, "rows", at_most=0),
        new_row("rows begun again", begun.total() - len(begun), "rows", at_most=num_lost * MAX_ROWS),
    ]


def run_rows(batch: Batch) -> list[Row]:
    """Answer by one process, then by many tasks, and compare."""
    batch.write_input()
    run = ("run", "--run-dir", str(batch.work / "run"))
    alone = ("--executor", "processes", "--workers", "1", "--quiet")
    run_cli(*run, batch.recipe("one"), *alone, env=driver_environment(), timeout=END_SECONDS)
    args = (*run, str(batch.recipe("one", "many")), *slurm_options(batch.work / "lab.yaml"))
    log = batch.work / "many.out"
    with running_cluster() as cluster, running_driver(*args, log=log, cluster=cluster) as driver:
        wait_until(lambda: driver.poll() is not None or "many" in folders_of(str(batch.work / "run")))
        held = disturb(batch, cluster)
        code = driver.wait(END_SECONDS)
    num_lost = sum(each.is_silent and each.pid in held for each in batch.folder("many").read_attempts())
    return judge(batch, code, num_lost)


def main() -> int:
    """Run, print the rows and the JSON document; returns the exit code."""
    options = parse()
    print_versions()
    with work_folder(options.work) as work:
        return report("batch_faults", run_rows(Batch(work=work, num_rows=options.rows)), table=True)


if __name__ == "__main__":
    sys.exit(main())
