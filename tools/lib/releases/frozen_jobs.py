"""A user's module with a job that records which tokenmill runs it; it is copied beside the recipe."""

import hashlib
import json
import time
from dataclasses import dataclass
from pathlib import Path

import tokenmill
from tokenmill.run_folder.jobs.job import Task


@dataclass(frozen=True, kw_only=True)
class VersionConfig:
    """Options of the job."""

    hold_path: str
    """While this file exists, every shard but the first one waits."""


def digest_source(package: Path) -> str:
    """Return a digest of a package's modules, which tells apart commits of the same version too."""
    digest = hashlib.sha256()
    for path in sorted(package.rglob("*.py")):
        digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


def run(config: VersionConfig, task: Task) -> None:
    """Entry: write the digest of this worker's source."""
    hold = Path(config.hold_path)
    while task.shard.index > 0 and hold.exists():
        hold.with_name("waiting").touch()
        time.sleep(0.1)
    with task.output(f"versions/{task.shard_name}-{task.rank}.json") as file:
        file.write(json.dumps(digest_source(Path(tokenmill.__file__).parent)).encode())
