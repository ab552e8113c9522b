"""Entries of gangs for tests: collectives, and a rank that hangs."""

import hashlib
import os
import signal
import time
from dataclasses import dataclass

import numpy as np

from tokenmill import storage
from tokenmill.errors import GangError
from tokenmill.run_folder.jobs.job import Task, TaskStopped


@dataclass(frozen=True, kw_only=True)
class CollectivesConfig:
    """Values of ``collectives``."""

    rounds: int = 2
    """Number of repetitions."""


def collectives(config: CollectivesConfig, task: Task) -> None:
    """Call every collective with values that differ by rank, and write a digest of what came back."""
    world, rank, size = task.world, task.rank, task.world_size
    digest = hashlib.sha256()
    for number in range(config.rounds):
        random = np.random.default_rng(100 * number + rank)
        parts = [random.standard_normal(3 * other + rank) for other in range(size)]  # the first is empty
        got = world.all_to_all(parts)
        assert [len(part) for part in got] == [3 * rank + other for other in range(size)]
        again = np.random.default_rng(100 * number)
        wanted = [again.standard_normal(3 * other) for other in range(rank + 1)][-1]
        assert np.array_equal(got[0], wanted), "rank 0's part is that of another rank"
        total = world.all_reduce(random.standard_normal((7, 5)).astype(np.float32))
        assert (total.dtype, total.shape) == (np.float32, (7, 5))
        counts = world.all_reduce(np.array([1, rank], np.int64))
        assert counts.tolist() == [size, size * (size - 1) // 2]
        names = world.all_gather(b"x" * rank)
        assert [len(name) for name in names] == list(range(size))
        reported = world.broadcast(f"from {rank}".encode(), source=size - 1)
        assert reported == f"from {size - 1}".encode()
        world.barrier()
        digest.update(b"".join(part.tobytes() for part in got) + total.tobytes() + reported)
    with task.output(f"digests/{rank}.json") as file:
        file.write(storage.dump_json({"digest": digest.hexdigest()}))


@dataclass(frozen=True, kw_only=True)
class StuckConfig:
    """Values of ``stuck``."""

    rank: int = 1
    """This rank sleeps."""


def stuck(config: StuckConfig, task: Task) -> None:
    """Show some progress; then one rank never comes to the barrier."""
    for number in range(3):
        task.tell(f"{number} of 3")
        time.sleep(0.1)
    if task.rank == config.rank:
        sleep_for_ever()
    task.world.barrier()


def sleep_for_ever() -> None:
    """Do what a rank does that waits for a network."""
    time.sleep(3600)


@dataclass(frozen=True, kw_only=True)
class CountingConfig:
    """Values of ``counting``."""

    steps: int = 6
    """Steps in all."""
    holds: tuple[int, ...] = ()
    """At these steps the gang waits, once each, for the end to be announced."""


def counting(config: CountingConfig, task: Task) -> None:
    """Count up to a number, save at a stop, and resume from there."""
    saved = storage.join(task.progress_url, "count.json")
    start = int(storage.read_json(saved)["step"]) if storage.exists(saved) else 0
    task.world.barrier()  # no rank saves before all have read
    for step in range(start, config.steps):
        if step in config.holds and task.rank == 0:
            hold(task, step)
        stops = task.world.all_reduce(np.array([int(task.stop_requested())], np.int64))
        if stops[0]:
            if task.rank == 0:
                storage.write_atomic(saved, storage.dump_json({"step": step + 1}))
            task.world.barrier()
            raise TaskStopped
    with task.output(f"count/{task.rank}.json") as file:
        file.write(storage.dump_json({"steps": config.steps, "start": start}))


def hold(task: Task, step: int) -> None:
    """Say that rank 0 is here, and wait for the end to be announced; once in the life of a job."""
    reported = storage.publish_once(storage.join(task.job_url, "holds", f"{step}.json"), b"{}")
    deadline = time.monotonic() + 60
    while reported and not task.stop_requested():
        assert time.monotonic() < deadline, "nobody announced the end"
        time.sleep(0.02)


@dataclass(frozen=True, kw_only=True)
class FaultyConfig:
    """Values of ``faulty``."""

    fault: str = ""
    """ecc, bug, kill or slow."""
    node: str = ""
    """The fault shows on this node; empty: on the node of the last rank in the first attempt."""
    is_everywhere: bool = False
    """The fault shows in the last rank, wherever it runs."""


def faulty(config: FaultyConfig, task: Task) -> None:
    """Fail in one rank while the others wait for it; then write down where every rank has run."""
    marker = storage.join(task.job_url, "faulty-node.json")
    is_last = task.rank == task.world_size - 1
    if is_last:
        storage.publish_once(marker, storage.dump_json(config.node or task.host))
    task.world.barrier()
    is_hit = is_last if config.is_everywhere else task.host == storage.read_json(marker)
    hits = task.world.all_reduce(np.array([int(is_hit)], np.int64))
    if is_hit and config.fault == "ecc":
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    if is_hit and config.fault == "bug":
        raise ZeroDivisionError(f"rank {task.rank} divides by zero")
    if is_hit and config.fault == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if is_hit and config.fault == "slow":
        task.alert("straggler", f"rank {task.rank} is slow", host=task.host, replace=True)
    deadline = time.monotonic() + 60
    while hits[0] and config.fault:
        if task.stop_requested():
            if config.fault != "slow":
                raise GangError("a peer is gone")
            task.world.barrier()
            raise TaskStopped
        assert time.monotonic() < deadline, "the step was not ended"
        time.sleep(0.02)
    with task.output(f"hosts/{task.rank}.json") as file:
        file.write(storage.dump_json(task.host))
