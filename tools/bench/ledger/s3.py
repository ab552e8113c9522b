"""Requests of a job whose folder is on an object store, per shard: for ``bench/ledger --s3``."""

import os
from dataclasses import dataclass
from pathlib import Path

import fsspec
from tools.lib.program import Row, new_row, work_folder
from tools.lib.s3_servers import environment, serve

from tokenmill import storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding, Task

SIZES = (100, 300, 1000)
KINDS = ("put", "list", "head", "get", "delete")
MAX_GROWTH = 1.1
"""Limit on requests per shard at the largest size relative to the smallest."""


@dataclass(frozen=True, kw_only=True)
class Config:
    """No options."""


def copy(config: Config, task: Task) -> None:
    """The least that a shard does: one output."""
    with task.output(f"lines/{task.shard_name}.txt") as file:
        file.write(b"done")


def requests_of(num_shards: int, base: Path, bucket: str) -> dict[str, float]:
    """Requests per shard by kind, of a whole run: driver, plan, tasks and manifest."""
    folder = base / str(num_shards)
    folder.mkdir()
    (folder / "lines.jsonl").write_bytes((b"x" * 9 + b"\n") * num_shards)
    sharding = Sharding(target_bytes=10)
    # heartbeats come by the clock and not by the shard: they are kept out of the way
    resources = Resources(lease_seconds=36_000.0)
    inputs = {"lines": "lines"}
    job = Job(
        name="job", entry="tools.bench.ledger.s3.copy", inputs=inputs, sharding=sharding, resources=resources
    )
    recipe = Recipe(name="bench", inputs={"lines": (str(folder),)}, jobs=(job,))
    before = storage.requests()
    [status] = run_recipe(recipe, f"s3://{bucket}/run-{num_shards}", LocalExecutor())
    assert status.done == num_shards, status
    after = storage.requests()
    return {kind: (after.get(kind, 0) - before.get(kind, 0)) / num_shards for kind in KINDS}


def measure() -> dict[int, dict[str, float]]:
    """Requests per shard of every size, on SeaweedFS."""
    with work_folder() as base, serve("seaweed", base / "seaweed") as server:
        os.environ.update(environment(server.endpoint))
        fsspec.filesystem("s3", skip_instance_cache=True).mkdir("bench")
        return {size: requests_of(size, base, "bench") for size in SIZES}


def judge(requests: dict[int, dict[str, float]]) -> list[Row]:
    """Rows: requests of a shard at the largest size beside the smallest."""
    small, large = min(requests), max(requests)
    rows = []
    for kind in ("put", "list", "all"):
        value, peer = (
            sum(requests[size].values()) if kind == "all" else requests[size][kind] for size in (large, small)
        )
        work = f"{kind} requests of a shard on S3, {large} shards beside {small}"
        ratio = value / peer if peer else 1.0
        row = new_row(work, value, "requests", peer=peer, ratio=ratio, at_most=MAX_GROWTH)
        rows.append(row | {"ratio": round(ratio, 3)})
    return rows


def print_table(requests: dict[int, dict[str, float]]) -> None:
    """Print requests per shard by size."""
    print(f"{'shards':>8} " + " ".join(f"{kind:>7}" for kind in KINDS) + "   requests per shard on S3")
    for size, counts in requests.items():
        print(f"{size:8} " + " ".join(f"{counts[kind]:7.2f}" for kind in KINDS))
