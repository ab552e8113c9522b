"""Cost of many trivial shards, against bare sbatch, submitit and datatrove.

One SLURM cluster, started for this; the contenders take turns on it. CPU seconds are those of the whole
cluster, tasks and daemons, and of the submitter. Then: what a shard costs on the processes executor beside
the disk's own fsyncs, and what one worker that is slower than the others costs a job.

    python -m tools.bench.executors                       # 5,000 shards; half an hour on two cores
    python -m tools.bench.executors --small               # 300 shards; two minutes
    python -m tools.bench.executors --peers PATH_TO_VENV  # datatrove too: pip install datatrove in it first

Results:

- With processes, a shard costs 0.8 to 1.0 ms beyond the disk's own syncs on one machine, and 1.7 to 2.4 ms on
  a slower one.
- With a straggler that is 20 times slower than 15 other workers, a job takes 1.05 to 1.10 times as long.

If over 5 % of 20,000 simulated tasks die, the makespan is 1.14 times as long, or 1.02 to 1.23 over five seeds
(`pytest -s -k killed_tasks_slow tests/operations/simulation`).
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any

from tools.bench.executors.cluster import MeteredCluster
from tools.lib.program import ROOT, Row, new_parser, report, timed_row, work_folder
from tools.lib.runs import print_versions

from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.launch import Executor
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding

HERE = Path(__file__).resolve().parent
CONTENDERS = ("bare", "submitit", "unpacked", "packed", "datatrove")
PACKED_TASKS = 16
MAX_OVER_SUBMITIT = 1.10
FULL_SHARDS = 5000
MIN_UNDER_BARE = 10.0
MIN_UNDER_BARE_SMALL = 1.5
"""With few shards, starting the tasks is most of it."""
MAX_MILLISECONDS = 2.0
MAX_STRAGGLER = 1.3
STRAGGLER = {"shards": 480, "seconds": 0.5, "workers": 16}
"""Fifteen seconds of work. Without the one worker that is twenty times slower it would take 16/15 as long."""
LIMIT_SECONDS = 5400.0
SETTLE_SECONDS = 1.0


@dataclass(frozen=True)
class Cost:
    """Cost of one turn of a contender."""

    cpu_seconds: float
    wall_seconds: float


@dataclass(frozen=True)
class Options:
    """Sizes and contenders."""

    shards: int
    rounds: int
    peers: Path | None
    peer_shards: int
    overhead_shards: int
    contenders: Sequence[str]


# tokenmill, in a process of its own


def drive(values: Mapping[str, Any]) -> None:
    """Run one job as ``tokenmill run`` does, without parsing YAML."""
    executor: Executor = ProcessesExecutor(values["workers"])
    if values["executor"] == "slurm":
        executor = SlurmExecutor(
            Site(name="bench", max_tasks=50_000, poll_seconds=0.5, variables={"PYTHONPATH": str(ROOT)})
        )
    resources = Resources(memory_bytes=200_000_000, **values["resources"])
    job = Job(
        name="job",
        entry=f"tools.bench.executors.jobs.{values['entry']}",
        config=values["config"],
        sharding=Sharding(mode="count", count=values["shards"]),
        resources=resources,
    )
    run_recipe(Recipe(name="bench", inputs={}, jobs=(job,)), values["run"], executor)


def start_driver(run: Path, environment: Mapping[str, str], **values: Any) -> dict[str, Any]:
    """Run one job, check that every shard was done once, and return its manifest."""
    kwargs = {"entry": "trivial", "config": {}, "resources": {}, "workers": 1, "run": str(run)} | values
    command = [sys.executable, "-m", "tools.bench.executors", "--drive", json.dumps(kwargs)]
    subprocess.run(command, env=dict(environment), check=True)
    (folder,) = (run / "jobs").iterdir()
    manifest: dict[str, Any] = json.loads((folder / "manifest.json").read_bytes())
    if manifest["counters"]["shards"] != kwargs["shards"]:
        raise RuntimeError(f"{manifest['counters']['shards']} of {kwargs['shards']} shards are done")
    return manifest


# the contenders: each works through so many shards in a folder of its own


def bare(cluster: MeteredCluster, shards: int, folder: Path) -> None:
    """Nothing but SLURM."""
    command = ["sbatch", f"--array=0-{shards - 1}", "--wrap", "true"]
    subprocess.run(command, env=cluster.environment, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    cluster.wait_until_empty(LIMIT_SECONDS)


def peer(python: str, name: str, done: str) -> Callable[[MeteredCluster, int, Path], None]:
    """Contender that runs function ``name`` of peers.py; ``done`` matches one file per shard."""

    def run(cluster: MeteredCluster, shards: int, folder: Path) -> None:
        command = [python, str(HERE / "peers.py"), name, str(shards), str(folder)]
        with (folder / "submit.log").open("w") as log:
            subprocess.run(command, env=cluster.environment, cwd=folder, check=True, stdout=log, stderr=log)
        cluster.wait_until_empty(LIMIT_SECONDS)
        count = sum(1 for _ in folder.glob(done))
        if count != shards:
            raise RuntimeError(f"{name}: {count} of {shards} tasks left a result")

    return run


def own(cluster: MeteredCluster, shards: int, folder: Path, **resources: int) -> None:
    """Tokenmill: a task per shard (unpacked), or a few tasks that take shards until none is left (packed)."""
    start_driver(folder / "run", cluster.environment, executor="slurm", shards=shards, resources=resources)
    cluster.wait_until_empty(LIMIT_SECONDS)


def turn(
    cluster: MeteredCluster, contender: Callable[[MeteredCluster, int, Path], None], shards: int, folder: Path
) -> Cost:
    """Cost of one turn. Its files stay for now: ext4 searches long for inodes after many were freed."""
    folder.mkdir()
    own, began, clock = resource.getrusage(resource.RUSAGE_CHILDREN), cluster.seconds(), time.monotonic()
    contender(cluster, shards, folder)
    wall = time.monotonic() - clock
    time.sleep(SETTLE_SECONDS)  # the last step daemons end
    now = resource.getrusage(resource.RUSAGE_CHILDREN)
    clients = now.ru_utime + now.ru_stime - own.ru_utime - own.ru_stime
    return Cost(cluster.seconds() - began + clients, wall)


def compare(base: Path, options: Options) -> dict[str, list[Cost]]:
    """Costs of all contenders, round by round; those of datatrove are scaled to as many shards."""
    contenders: dict[str, Callable[[MeteredCluster, int, Path], None]] = {
        "bare": bare,
        "packed": partial(own, tasks=PACKED_TASKS),
        "unpacked": partial(own, max_shards=1),
        "submitit": peer(sys.executable, "submitit", "*_result.pkl"),
    }
    if options.peers:
        contenders["datatrove"] = peer(str(options.peers / "bin/python"), "datatrove", "completions/*")
    contenders = {name: contenders[name] for name in contenders if name in options.contenders}
    result: dict[str, list[Cost]] = {name: [] for name in contenders}
    turns = [(number, name) for number in range(options.rounds) for name in contenders]
    with MeteredCluster(base / "lab") as cluster:
        for number, name in turns:
            if name == "datatrove" and number:
                continue  # slow enough once
            shards = options.peer_shards if name == "datatrove" else options.shards
            cost = turn(cluster, contenders[name], shards, base / f"{name}-{number}")
            scale = options.shards / shards
            result[name].append(Cost(cost.cpu_seconds * scale, cost.wall_seconds * scale))
            print_turn(name, shards, cost)
    return result


def print_turn(name: str, shards: int, cost: Cost) -> None:
    """Print the cost of a turn."""
    print(
        f"{name:10} {shards:6} shards {cost.cpu_seconds:9.2f} CPU s {cost.wall_seconds:9.2f} s "
        f"{cost.cpu_seconds / shards * 1e3:8.2f} CPU ms a shard",
        flush=True,
    )


# one worker and the disk


def overhead(base: Path, shards: int) -> list[dict[str, float]]:
    """Milliseconds a shard with one output costs one process: three times with fsyncs, and without."""
    rows = []
    for number in range(3):
        row: dict[str, float] = {}
        for mode in ("timed", "none"):
            run = base / f"{mode}-{number}"
            config = {"output": True, "fsync": mode}
            counters = start_driver(run, os.environ, executor="processes", shards=shards, config=config)[
                "counters"
            ]
            spread = {
                name.removesuffix("_max"): counters[name] - counters[f"{name.removesuffix('_max')}_min"]
                for name in counters
                if name.endswith("_max")
            }
            each = {name: value / (shards - 1) for name, value in spread.items()}
            row |= {f"{mode} {name}": value for name, value in each.items()}
        rows.append(row)
        print(
            f"a shard on processes: {row['timed wall_seconds'] * 1e3:.2f} ms, of which "
            f"{row['timed fsync_seconds'] * 1e3:.2f} ms in {row['timed calls']:.1f} fsyncs; without them "
            f"{row['none wall_seconds'] * 1e3:.2f} ms, {row['none cpu_seconds'] * 1e3:.2f} CPU ms",
            flush=True,
        )
    return rows


def straggler(base: Path) -> tuple[float, float]:
    """Wall seconds of a job of equal shards, and of the same job where one worker is twenty times slower."""
    seconds = []
    for name in ("even", "uneven"):
        flag = str(base / "slow") if name == "uneven" else ""
        config = {"seconds": STRAGGLER["seconds"], "flag": flag}
        values = {"executor": "processes", "entry": "slow", "config": config}
        counts = {"shards": STRAGGLER["shards"], "workers": STRAGGLER["workers"]}
        manifest = start_driver(base / name, os.environ, **values, **counts)
        seconds.append(manifest["ended"] - manifest["started"])
    print(f"even workers {seconds[0]:.2f} s; one twenty times slower {seconds[1]:.2f} s", flush=True)
    return seconds[0], seconds[1]


# judgement


def judge(costs: Mapping[str, list[Cost]], options: Options) -> list[Row]:
    """Rows for the array, from the cheapest turn of each contender."""
    rows = []
    for unit, key in (("CPU seconds", "cpu_seconds"), ("wall seconds", "wall_seconds")):
        best = {name: min(getattr(cost, key) for cost in turns) for name, turns in costs.items() if turns}
        label = f"submitit {metadata.version('submitit')}"
        rows += row(best, unit, ("unpacked", "submitit", label), at_most=MAX_OVER_SUBMITIT)
        label = f"datatrove, from {options.peer_shards} tasks"
        rows += row(best, unit, ("unpacked", "datatrove", label), at_most=1.0)
        least = MIN_UNDER_BARE if options.shards >= FULL_SHARDS else MIN_UNDER_BARE_SMALL
        rows += row(best, unit, ("packed", "bare", "sbatch --wrap true"), at_least=least)
    return [{**one, "work": f"{options.shards} shards, {one['work']}"} for one in rows]


def row(best: Mapping[str, float], unit: str, names: tuple[str, str, str], **limit: float) -> list[Row]:
    """The row that compares two contenders; none if one did not run.

    Args:
        best: cost by contender.
        unit: of the costs.
        names: our contender, the peer, and the peer's label.
        limit: at_most, of our cost over the peer's; or at_least, of the peer's over ours.
    """
    ours, theirs, label = names
    if ours not in best or theirs not in best:
        return []
    (kind, bound), value, peers = *limit.items(), best[ours], best[theirs]
    ratio = value / peers if kind == "at_most" else peers / value
    ok = ratio <= bound if kind == "at_most" else ratio >= bound
    return [
        timed_row(ours, value, unit, 2, peer=f"{label}: {peers:.2f}", ratio=round(ratio, 3), **limit, ok=ok)
    ]


def judge_workers(samples: Sequence[Mapping[str, float]], even: float, uneven: float) -> list[Row]:
    """Rows for processes."""
    beyond = [(row["timed wall_seconds"] - row["timed fsync_seconds"]) * 1e3 for row in samples]
    without = [row["none wall_seconds"] * 1e3 for row in samples]
    cpu = [row["none cpu_seconds"] * 1e3 for row in samples]
    value, ratio = min(beyond), uneven / even
    work = "overhead of a shard on processes, beyond its fsyncs"
    first = timed_row(work, value, "ms", 3, at_most=MAX_MILLISECONDS)
    first["peer"] = f"with fsync left out: {min(without):.3f}; of it CPU: {min(cpu):.3f}"
    work = "a job with one worker of sixteen twenty times slower"
    second = timed_row(work, uneven, "wall seconds", 2, ratio=ratio, at_most=MAX_STRAGGLER)
    second |= {"peer": f"even workers: {even:.2f}", "ratio": round(ratio, 3)}
    return [first | {"ratio": round(value / MAX_MILLISECONDS, 3)}, second]


def parse() -> argparse.Namespace:
    """The command line."""
    parser = new_parser(__doc__)
    parser.add_argument("--shards", type=int, default=5000)
    parser.add_argument("--rounds", type=int, default=1, help="turns of each contender")
    parser.add_argument("--small", action="store_true", help="300 shards")
    parser.add_argument("--peers", type=Path, help="virtual environment with datatrove")
    parser.add_argument("--peer-shards", type=int, default=250, help="tasks of datatrove, scaled up")
    parser.add_argument("--only", choices=["array", "workers"], help="one half of it")
    parser.add_argument("--contenders", nargs="+", default=CONTENDERS, choices=CONTENDERS)
    parser.add_argument("--drive", help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> int:
    """Measure and judge; returns the exit code."""
    args = parse()
    if args.drive:
        drive(json.loads(args.drive))
        return 0
    shards = 300 if args.small else args.shards
    options = Options(
        shards=shards,
        rounds=args.rounds,
        peers=args.peers,
        peer_shards=min(shards, args.peer_shards),
        overhead_shards=min(shards, 1000),
        contenders=args.contenders,
    )
    print_versions(f"submitit {metadata.version('submitit')}", f"load {os.getloadavg()[0]:.1f}")
    rows = []
    with work_folder() as base:
        if args.only != "array":
            rows += judge_workers(overhead(base, options.overhead_shards), *straggler(base))
        if args.only != "workers":
            rows += judge(compare(base, options), options)
    if args.only != "workers" and not args.peers:
        print("datatrove: skipped; python3 -m venv V; V/bin/pip install datatrove; then --peers V")
    return report("executors", rows, allow_empty=True)


if __name__ == "__main__":
    sys.exit(main())
