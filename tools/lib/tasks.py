"""Inputs and tasks for calling an entry directly, outside a run."""

from collections.abc import Sequence
from pathlib import Path

from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task


def piece_of(path: Path | str, index: int = 0, name: str = "") -> Piece:
    """A whole file as an input."""
    size, name = Path(path).stat().st_size, name or Path(path).name
    return Piece(url=str(path), name=name, file_index=index, start=0, end=size, num_bytes=size)


def new_task(folder: Path | str, attempt: str = "a", /, **inputs: Sequence[Path | str]) -> Task:
    """Task of a one-shard job that writes to a folder."""
    pieces = {name: tuple(map(piece_of, paths, range(len(paths)))) for name, paths in inputs.items()}
    job, shard = Job(name="bench", entry="x.y"), Shard(index=0, inputs=pieces)
    return Task(job=job, shard=shard, num_shards=1, attempt=attempt, job_url=str(folder))


def port(task: Task, name: str) -> list[Path]:
    """Files that a task wrote to an output port."""
    return [Path(task.job_url) / item["path"] for item in task.outputs if item["name"].startswith(f"{name}/")]
