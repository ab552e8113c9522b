"""The small recipe that ``ExecutorContract`` runs, and the entry functions of its three jobs.

The array job ``array`` converts lines of text to upper case. The single-task job ``count`` counts the lines.
The job ``gang`` checks that its two ranks run at the same time.
"""

import os
import time
from dataclasses import dataclass
from pathlib import Path

from tokenmill import storage
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding, Task

LEFT_WAITING = "the executor has neither started the other rank nor killed this one"
"""The error message of a rank that has waited in vain for the other rank of its gang."""
_WAIT_SECONDS = 120.0
_MEMORY_BYTES = 200_000_000


@dataclass(frozen=True, kw_only=True)
class JobConfig:
    """Options that inject a failure into a test job."""

    fail_flag: str = ""
    """Path of a flag file. While it exists, shard 0 of the array or rank 1 of the gang fails."""


def _must_fail(config: JobConfig) -> bool:
    return bool(config.fail_flag) and Path(config.fail_flag).exists()


def _read_input(task: Task) -> bytes:
    return b"".join(storage.read_bytes(piece.url)[piece.start : piece.end] for piece in task.inputs("lines"))


def run_array(config: JobConfig, task: Task) -> None:
    """Write the shard's text in upper case."""
    if task.shard.index == 0 and _must_fail(config):
        raise ValueError("this shard cannot be done")
    data = _read_input(task)
    with task.output(f"lines/{task.shard_name}.jsonl") as file:
        file.write(data.upper())
    task.counters.add("lines", data.count(b"\n"))


def run_count(config: JobConfig, task: Task) -> None:
    """Count the lines of all shards."""
    with task.output("count/count.json") as file:
        file.write(storage.dump_json({"lines": _read_input(task).count(b"\n")}))


def run_gang(config: JobConfig, task: Task) -> None:
    """Wait for all ranks, which shows that they run at the same time and are different processes."""
    if task.rank == 1 and _must_fail(config):
        raise ValueError("this rank cannot go on")
    task.publish(f"process-{task.rank}", {"host": os.uname().nodename, "pid": os.getpid()})
    names = [f"process-{rank}" for rank in range(task.world_size)]
    deadline = time.monotonic() + _WAIT_SECONDS
    while any(task.published(name) is None for name in names):
        if time.monotonic() > deadline:
            raise TimeoutError(LEFT_WAITING)
        time.sleep(0.01)
    with task.output(f"ranks/{task.rank}.json") as file:
        file.write(storage.dump_json({"processes": len({str(task.published(name)) for name in names})}))
    task.counters.add("ranks")


def make_recipe(folder: Path, num_shards: int, num_tasks: int = 0, **configs: dict[str, str]) -> Recipe:
    """Write the input files, and return a recipe with the jobs ``array``, ``count`` and ``gang``.

    Each shard gets one file of 30 lines. ``configs`` maps ``array`` or ``gang`` to its ``JobConfig`` values.
    """
    folder.mkdir(parents=True, exist_ok=True)
    for shard in range(num_shards):
        (folder / f"{shard:03d}.jsonl").write_text("".join(f"line {shard:03d} {n:02d}\n" for n in range(30)))
    array = Job(
        name="array",
        entry=f"{__name__}.run_array",
        config=configs.get("array", {}),
        inputs={"lines": "text"},
        sharding=Sharding(target_bytes=(folder / "000.jsonl").stat().st_size),
        resources=Resources(tasks=num_tasks, memory_bytes=_MEMORY_BYTES),
    )
    count = Job(
        name="count",
        entry=f"{__name__}.run_count",
        inputs={"lines": "array.lines"},
        sharding=Sharding(mode="whole"),
        resources=Resources(memory_bytes=_MEMORY_BYTES),
    )
    gang = Job(
        name="gang",
        entry=f"{__name__}.run_gang",
        config=configs.get("gang", {}),
        inputs={"lines": "array.lines"},
        layout="gang",
        resources=Resources(tasks=2, max_attempts=1 if "gang" in configs else 3, memory_bytes=_MEMORY_BYTES),
    )
    return Recipe(name="contract", inputs={"text": (str(folder),)}, jobs=(array, count, gang))
