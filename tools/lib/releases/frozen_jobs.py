"""A user's module with a job that records which tokenmill runs it; it is copied beside the recipe."""

import hashlib
import json
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tokenmill.run_folder.jobs.job import Task
else:  # the name that all releases know
    from tokenmill.executors.job import Task

import tokenmill


@dataclass(frozen=True, kw_only=True)
class VersionConfig:
    """The job has no options."""


def digest_source(package: Path) -> str:
    """Return a digest of a package's modules, which tells apart commits of the same version too."""
    digest = hashlib.sha256()
    for path in sorted(package.rglob("*.py")):
        digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


def run(config: VersionConfig, task: Task) -> None:
    """Entry: write the digest of this worker's source."""
    with task.output(f"versions/{task.shard_name}-{task.rank}.json") as file:
        file.write(json.dumps(digest_source(Path(tokenmill.__file__).parent)).encode())
