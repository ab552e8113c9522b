"""Outputs, attempts and workers of a run, read from its folder."""

import time
from pathlib import Path

from tokenmill.backends.queues import recipe_status
from tokenmill.run_folder.ledger import JobFolder


def outputs(run: Path) -> dict[str, str]:
    """Logical name -> checksum of every output of a run, by job."""
    found: dict[str, str] = {}
    for status in recipe_status(str(run)):
        manifest = JobFolder(status.folder).manifest()
        assert manifest is not None, status
        found |= {f"{status.name}/{output['name']}": output["sha256"] for output in manifest["outputs"]}
    return found


def attempts(run: Path, job: str) -> list[dict[str, object]]:
    folder = next(status.folder for status in recipe_status(str(run)) if status.name == job)
    return JobFolder(folder).attempts()


def wait_for_workers(run: Path, count: int) -> list[int]:
    """Process ids of attempts that run, once there are enough."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        time.sleep(0.05)
        if (run / "run.json").exists():
            running = [record for record in attempts(run, "upper") if record["outcome"] == "running"]
            if len(running) >= count:
                return [int(str(record["pid"])) for record in running]
    raise AssertionError("the workers did not start")
