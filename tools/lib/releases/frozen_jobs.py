"""A user's module with a job that records which tokenmill runs it; it is copied beside the recipe."""

import json
from dataclasses import dataclass

import tokenmill
from tokenmill.executors.job import Task


@dataclass(frozen=True, kw_only=True)
class VersionConfig:
    """The job has no options."""


def run(config: VersionConfig, task: Task) -> None:
    """Entry: write the version of this worker."""
    with task.output(f"versions/{task.shard_name}-{task.rank}.json") as file:
        file.write(json.dumps(tokenmill.__version__).encode())
