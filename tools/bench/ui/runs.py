"""The run folders of ``bench/ui``: records as jobs write them, without the work that they stand for."""

import os
import time
from pathlib import Path
from typing import Any

import numpy as np
import orjson

from tokenmill.executors.launch import Launch, record_intent
from tokenmill.operations.curves.curve_files import CurveWriter, RowKind
from tokenmill.operations.report import write_report
from tokenmill.run_folder.files.training_status import TrainingStatus, write_training_status
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Sharding
from tokenmill.run_folder.ledger import JobFolder

NUM_RUNS = 200
NUM_SHARDS = 20_000
NUM_STEPS = 1_000_000
SPIKE_STEP = 618_034
SPIKE_LOSS = 20.0
_NUM_DATA_JOBS = 7
_LAUNCH = "0123abcd"
_BEGAN = time.time() - 2 * NUM_STEPS
_OTHER_METRICS = (
    *(
        "gradient_norm",
        "learning_rate",
        "mfu",
        "mfu_causal",
        "tokens_per_second",
        "tokens_per_second_per_rank",
    ),
    *(
        "data_seconds",
        "passes_seconds",
        "optimizer_seconds",
        "wait_seconds",
        "num_valid",
        "peak_memory_bytes",
    ),
)


def write_runs(folder: Path) -> None:
    """Write the runs ``crawl``, ``long`` and ``earlier``, and small ones of which a tenth is unfinished."""
    os.fsync = lambda fd: None  # these files need not outlive a crash
    for number in range(NUM_RUNS - 3):
        run = folder / f"small-{number:03d}"
        train = _begin_run(run, num_shards=4, seed=number)
        _write_steps(train, 200)
        if number % 10:
            _complete_shard(train, 0)
            train.finish(_LAUNCH)
        write_report(str(run))
    _begin_run(folder / "crawl", num_shards=NUM_SHARDS)
    _write_steps(_begin_run(folder / "long", num_shards=4), NUM_STEPS)
    earlier = Path(_begin_run(folder / "earlier", num_shards=4).at("progress/metrics"))
    earlier.mkdir(parents=True)
    for start in range(0, NUM_STEPS, 5000):
        lines = (orjson.dumps(record) + b"\n" for record in make_records(start, start + 5000))
        (earlier / f"{start + 5000:06d}.jsonl").write_bytes(b"".join(lines))


def make_records(start: int, end: int) -> list[dict[str, Any]]:
    """Return the logged steps after ``start``, with the metrics of a real training."""
    noise = np.random.default_rng(start).normal(1, 0.02, (end - start, len(_OTHER_METRICS))).tolist()
    records = []
    for step, values in zip(range(start + 1, end + 1), noise, strict=True):
        loss = 2 + 8 / step**0.25
        record: dict[str, Any] = {"step": step, "consumed_tokens": step << 22, "time": _BEGAN + 2 * step}
        record["loss"] = SPIKE_LOSS if step == SPIKE_STEP else loss * values[0]
        record["heldout_loss"] = None if step % 100 else loss
        records.append(record | dict(zip(_OTHER_METRICS, values, strict=True)))
    return records


def _begin_run(run: Path, *, num_shards: int, seed: int = 0) -> JobFolder:
    """Write a run up to its training; the large job of ``crawl`` still lacks a hundredth of its shards."""
    counts = [4] * (_NUM_DATA_JOBS - 1) + [num_shards]
    jobs = [
        Job(name=f"data{index}", entry=f"bench.data{index}", sharding=Sharding(mode="count", count=count))
        for index, count in enumerate(counts)
    ]
    jobs.append(
        Job(name="train", entry="bench.train", layout="gang", config={"seed": seed}, after=(jobs[-1].name,))
    )
    recipe = Recipe(name="bench", inputs={}, jobs=tuple(jobs))
    nodes = lay_out(recipe, str(run))
    write_run(recipe, str(run), nodes)
    for node, count in zip(nodes.values(), [*counts, 0], strict=True):
        node.folder.ensure_plan()
        record_intent(Launch(token=_LAUNCH, folder=node.folder, num_tasks=1), "processes")
        for shard in range(count - count // 100):
            _complete_shard(node.folder, shard)
        for shard in range(count - count // 100, max(1, count)):
            _begin_shard(node.folder, shard)
        if not node.folder.finish(_LAUNCH):
            break
    return nodes["train"].folder


def _begin_shard(folder: JobFolder, shard: int) -> dict[str, Any]:
    attempt = f"{_LAUNCH}-{shard:06x}"
    record = {"shard": shard, "attempt": attempt, "rank": 0, "launch": _LAUNCH, "task": shard % 200}
    record |= {"host": f"node{shard % 200:03d}", "pid": 1, "started": _BEGAN + shard, "outcome": "running"}
    folder.lease(_LAUNCH, shard, {"task": record["task"]})
    folder.write_attempt(record)
    log = Path(folder.log_url(shard, attempt, 0))
    log.parent.mkdir(parents=True, exist_ok=True)
    log.write_text("a line of the log\n" * 10)
    return record


def _complete_shard(folder: JobFolder, shard: int) -> None:
    record = _begin_shard(folder, shard) | {"outcome": "done", "error": "", "max_rss_bytes": 10**9}
    record |= {"ended": record["started"] + 200, "seconds": 200.0, "cpu_seconds": 190.0}
    name = f"documents/{shard:05d}.jsonl.zst"
    outputs = [{"name": name, "path": f"data/{name}", "bytes": 10**8, "sha256": "0" * 64}]
    counters = {"read/documents": 1000, "language/documents_in": 1000, "language/documents_out": 400}
    folder.commit(record | {"outputs": outputs, "counters": counters, "figures": []})
    folder.write_attempt(record)
    folder.folding.after_shard(shard)


def _write_steps(folder: JobFolder, num_steps: int) -> None:
    attempt = f"{_LAUNCH}-000000"
    writer = CurveWriter(folder.url, attempt, 0)
    for start in range(0, num_steps, 2000):
        for record in make_records(start, min(start + 2000, num_steps)):
            writer.add(RowKind.STEP, record["step"], record)
        writer.add(RowKind.CHECKPOINT, record["step"], {"time": record["time"]})
        writer.write()
    status = TrainingStatus(
        attempt=attempt,
        began=_BEGAN,
        updated=time.time(),
        first_step=0,
        step=num_steps,
        num_steps=2 * num_steps,
        loss=2.5,
    )
    write_training_status(folder.url, status)
