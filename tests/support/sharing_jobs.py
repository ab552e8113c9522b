"""An entry for jobs in shared allocations, whose tasks note where they run and wait for marks."""

import json
import os
import signal
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pool_jobs import wait_for

from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding, TaskStopped


@dataclass(frozen=True, kw_only=True)
class Config:
    mark: str
    """Each task writes MARK-NUMBER when it begins."""
    awaits: tuple[str, ...] = ()
    """Files beside the marks that must exist before a task ends."""
    fault: str = ""
    """dies_once or fails."""
    trainer: str = ""
    definition: dict[str, Any] = field(default_factory=dict)


def run(config: Config, task) -> None:
    mark = Path(f"{config.mark}-{task.shard.index + task.rank}")
    is_first = not mark.exists()
    names = {"job": "SLURM_JOB_ID", "node": "SLURMD_NODENAME", "gpus": "CUDA_VISIBLE_DEVICES"}
    draft = mark.with_name(f"draft{os.getpid()}")
    draft.write_text(json.dumps({key: os.environ.get(name) for key, name in names.items()}))
    draft.rename(mark)
    if config.fault == "dies_once" and is_first:
        os.kill(os.getpid(), signal.SIGKILL)
    if config.fault == "fails":
        raise ValueError("this shard cannot be done")
    wait_for(lambda: task.stop_requested() or all(mark.with_name(name).exists() for name in config.awaits))
    if task.stop_requested():
        mark.with_name(f"saved-{mark.name}").touch()
        raise TaskStopped
    with task.output(f"out/{mark.name}.txt") as file:
        file.write(b"done\n")


def make_job(folder: Path, name: str, after: str = "", *, count=1, ranks=0, resources=None, **config) -> Job:
    if "trainer" in config:
        config["definition"] = {"config": {"rollouts": {"num_parts": count}}}
    return Job(
        name=name,
        entry="sharing_jobs.run",
        config={"mark": str(folder / name), **config},
        inputs={"text": f"{after}.out"} if after else {},
        layout="gang" if ranks else "array",
        sharding=Sharding(mode="whole") if ranks else Sharding(mode="count", count=count),
        resources=Resources(tasks=ranks, **{"memory_bytes": 200_000_000, **(resources or {})}),
    )


def make_recipe(*jobs: Job) -> Recipe:
    return Recipe(name="shared", inputs={}, jobs=jobs)


def read_marks(folder: Path, pattern: str, key: str) -> list[str]:
    return [json.loads(path.read_text())[key] for path in sorted(folder.glob(pattern))]
