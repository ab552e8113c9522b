"""Accuracy of the simulator: one job run for real and simulated, with killed tasks and a straggler.

    calibration run ──> start-up, overhead, seconds of shards ──> simulation ──┐
                                                                               ├──> within 15 %?
    second run, with kill -9 and a straggler ──> makespan, task-seconds ───────┘

Shards sleep, so the processors of this machine hardly matter. The calibration run has no faults and other
shards; what the simulation knows of the second run are the moments of the kills and the slow shard.
"""

import itertools
import os
import random
import statistics
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.bench.executors.cluster import MeteredCluster
from tools.lib.program import ROOT, new_parser, report, timed_row, work_folder
from tools.lib.runs import print_versions

from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.launch import Executor
from tokenmill.executors.sites.site import Site
from tokenmill.operations.simulation.scenario import Durations, Faults, JobWorkload, Machines, Scenario
from tokenmill.operations.simulation.simulate import simulate
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.run_folder.ledger import JobFolder

NUM_TASKS = 16
NUM_SHARDS = 200
MEAN_SECONDS, SIGMA = 2.0, 0.4
SLOW_SHARD, SLOW_FACTOR = 150, 20.0
LEASE_SECONDS = 6.0
KILLS = (0.35, 0.5, 0.6, 0.7)
"""Moments of kills, as shares of the time that the shards would take without faults."""
SIMULATIONS = 20
MAX_ERROR = 0.15


@dataclass(frozen=True, kw_only=True)
class Cost:
    """Cost of a run; times are in seconds."""

    makespan: float
    task_seconds: float
    """Seconds that tasks lived, over all tasks."""
    kills: int
    attempts: int


def make_recipe(seed: int, num_shards: int, *, slow: bool) -> Recipe:
    """The job; its seed fixes how long each shard takes."""
    config = {"mean_seconds": MEAN_SECONDS, "sigma": SIGMA, "seed": seed}
    config |= {"slow_shard": SLOW_SHARD, "slow_factor": SLOW_FACTOR} if slow else {}
    job = Job(
        name="sleep",
        entry="tools.bench.simulation.jobs.sleep",
        config=config,
        sharding=Sharding(mode="count", count=num_shards),
        resources=Resources(
            tasks=NUM_TASKS, time_seconds=900, lease_seconds=LEASE_SECONDS, memory_bytes=100_000_000
        ),
    )
    return Recipe(name="sleep", inputs={}, jobs=(job,))


def make_executor(name: str) -> Executor:
    """The executor that a run uses."""
    if name == "processes":
        return ProcessesExecutor(NUM_TASKS)
    site = Site(
        name="bench",
        environment=("PATH", "HOME", "LANG", "PYTHONPATH", "SLURM_CONF"),
        max_tasks=NUM_TASKS,
        signal_seconds=30,
        poll_seconds=0.5,
    )
    return SlurmExecutor(site)


def kill_one(folder: JobFolder, rng: random.Random) -> bool:
    """Kill a task that works, with SIGKILL; False if there is none."""
    records = [record for token in folder.launch_order() for record in folder.heartbeats(token).values()]
    working = sorted(int(record["pid"]) for record in records if record["state"] == "working")
    while working:
        pid = working.pop(rng.randrange(len(working)))
        with suppress(ProcessLookupError):
            os.kill(pid, 9)
            return True
    return False


def run_real(name: str, recipe: Recipe, url: str, kills: Sequence[float]) -> tuple[Cost, JobFolder]:
    """Run for real, and kill tasks at moments in seconds from the start."""
    folder = lay_out(recipe, url)["sleep"].folder
    rng = random.Random(len(url))
    done: list[bool] = []
    timers = [threading.Timer(when, lambda: done.append(kill_one(folder, rng))) for when in kills]
    began = time.monotonic()
    for timer in timers:
        timer.start()
    run_recipe(recipe, url, make_executor(name))
    makespan = time.monotonic() - began
    for timer in timers:
        timer.cancel()
    records = [record for token in folder.launch_order() for record in folder.heartbeats(token).values()]
    lived = sum(record["uptime_seconds"] for record in records)
    attempts = len(folder.attempts())
    return Cost(makespan=makespan, task_seconds=lived, kills=sum(done), attempts=attempts), folder


def calibrate(folder: JobFolder, began: float, executor: Executor) -> tuple[Machines, JobWorkload]:
    """Constants of this machine, from a run without faults that began at a moment of the wall clock."""
    by_task: dict[int, list[dict[str, Any]]] = {}
    for record in folder.attempts():
        by_task.setdefault(record["task"], []).append(record)
    gaps: list[float] = []
    firsts: list[float] = []
    for records in by_task.values():
        records.sort(key=lambda record: float(record["started"]))
        firsts.append(float(records[0]["started"]) - began)
        for left, right in itertools.pairwise(records):
            worked = float(folder.committed(left["shard"])["seconds"])
            gaps.append(float(right["started"]) - float(left["started"]) - worked)
    firsts.sort()
    spread = max(firsts[-1] - firsts[0], 0.01)
    machines = Machines(
        slots=4 * NUM_TASKS,
        max_array_size=1000,
        starts_per_second=(len(firsts) - 1) / spread,
        start_seconds=max(0.0, firsts[0] - spread / (len(firsts) - 1)),
        poll_seconds=executor.poll_seconds,
        settle_seconds=executor.settle_seconds,
        call_seconds=0.0002,
        sees_processes=True,
    )
    seconds = tuple(float(record["seconds"]) for record in folder.commits())
    overhead = max(0.0, statistics.mean(gaps))
    return machines, JobWorkload(durations=Durations(measured_seconds=seconds), overhead_seconds=overhead)


def predict(recipe: Recipe, machines: Machines, work: JobWorkload, kills: Sequence[float]) -> Cost:
    """The mean of simulations with different seeds."""
    samples = []
    for seed in range(SIMULATIONS):
        faults = Faults(kill_seconds=tuple(kills), slow_shards=(SLOW_SHARD,), slow_factor=SLOW_FACTOR)
        scenario = Scenario(seed=seed, machines=machines, faults=faults, default=work)
        outcome = simulate(recipe, scenario)
        lived = sum(outcome.slot_seconds.values()) - outcome.slot_seconds.get("start", 0.0)
        attempts = sum(outcome.attempts.values())
        samples.append((outcome.makespan_seconds, lived, outcome.deaths, attempts))
    makespan, lived, deaths, attempts = (statistics.mean(column) for column in zip(*samples, strict=True))
    return Cost(makespan=makespan, task_seconds=lived, kills=round(deaths), attempts=round(attempts))


def compare(name: str, rounds: int, base: Path) -> list[dict[str, Any]]:
    """Rows for one executor."""
    began = time.time()
    calibration = make_recipe(1, NUM_SHARDS // 2, slow=False)
    _, folder = run_real(name, calibration, str(base / f"{name}-calibration"), ())
    machines, work = calibrate(folder, began, make_executor(name))
    pace = f"start {machines.start_seconds:.2f} s, then {machines.starts_per_second:.1f} tasks a second"
    print(f"{name}: {pace}, overhead {1000 * work.overhead_seconds:.0f} ms a shard", flush=True)
    usual = machines.start_seconds + NUM_SHARDS * MEAN_SECONDS / NUM_TASKS
    kills = [share * usual for share in KILLS]
    real = []
    for number in range(2 * rounds):
        recipe = make_recipe(100 + number, NUM_SHARDS, slow=True)
        cost, _ = run_real(name, recipe, str(base / f"{name}-{number}"), kills)
        print(f"{name}, real: {cost}", flush=True)
        if cost.kills == len(kills):  # else tasks began so late that some kills hit no task
            real.append(cost)
        if len(real) == rounds:
            break
    if not real:
        raise SystemExit(f"no run on {name} began in time for its kills: this machine is too busy")
    simulated = predict(recipe, machines, work, kills)
    print(f"{name}, simulated: {simulated}")
    return [
        row(f"makespan on {name}", simulated.makespan, [one.makespan for one in real]),
        row(f"task-seconds on {name}", simulated.task_seconds, [one.task_seconds for one in real]),
    ]


def row(work: str, simulated: float, real: Sequence[float]) -> dict[str, Any]:
    """One line of the result: how far the simulation is from the median of the runs."""
    median = statistics.median(real)
    error = abs(simulated / median - 1)
    print(f"  {work}: simulated {simulated:.1f} s, real {median:.1f} s ({min(real):.1f} to {max(real):.1f})")
    seconds = {"simulated_seconds": round(simulated, 2), "real_seconds": [round(value, 2) for value in real]}
    work += ": simulated beside real"
    return timed_row(work, error, "share of the real", 4, **seconds, at_most=MAX_ERROR)


def main() -> int:
    """Compare on every executor; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--executors", nargs="+", default=["processes", "slurm"])
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print_versions(f"{len(os.sched_getaffinity(0))} CPUs available, load {os.getloadavg()[0]:.1f}")
    os.environ["PYTHONPATH"] = f"{ROOT}:{os.environ.get('PYTHONPATH', '')}".rstrip(":")
    rows = []
    with work_folder() as base:
        for executor in options.executors:
            with (
                MeteredCluster(base / "lab", nodes=4, cpus=8)
                if executor == "slurm"
                else nullcontext() as cluster
            ):
                os.environ.update(cluster.environment if cluster else {})
                rows += compare(executor, options.rounds, base)
    return report("simulation", rows)


if __name__ == "__main__":
    sys.exit(main())
