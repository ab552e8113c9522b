"""Does ``tokenmill.map`` survive faults on whole nodes of a local SLURM cluster, and what does an item cost?

faults  Three items fail, three workers and a function's process are killed in mid-call, and a time limit
        ends the first launch. The function records its own calls, and no record of tokenmill is read.
cost    Undisturbed maps of one size and ten times that, beside submitit and ProcessPoolExecutor, each with
        and without chunks. The CPU time is that of every process, from its start: the user's script, the
        workers, and SLURM's commands and daemons. The time of the function in a plain loop is subtracted.
        The limit is a ratio to submitit with a task per node, so that it holds on slow and fast cores.

Results on two busy 2 GHz Xeon cores, after a first call has packed the code:

    program                                        items      ms per item  ratio
    tokenmill.map, 32 workers on four whole nodes  100,000    0.16         4.7
    the same                                       1,000,000  0.052        1.6
    tokenmill.map, two processes                   100,000    0.083        2.5
    submitit, a task per item                      8          580
    submitit, a task per node                      100,000    0.033        1
    ProcessPoolExecutor                            20,000     0.32
    ProcessPoolExecutor, chunks of 1,000           100,000    0.0052

Most of the cost is the start of the workers. Both peers cost less if you make the chunks yourself, but a
crash then loses a whole chunk. After four killed processes and a time limit, map repeated 225 of 100,000
calls.
"""

import json
import math
import os
import pickle
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from tools.bench.executors.cluster import become_subreaper, tree_seconds
from tools.bench.map.calls import square
from tools.lib.cluster import Cluster, is_dead, kill, read_or_empty, running_cluster
from tools.lib.program import TOOLS, Row, exit_on_sigterm, new_parser, new_row, report, timed_row, work_folder
from tools.lib.runs import Process, driver_environment, print_versions, slurm_options, wait_until

NUM_NODES = 4
CORES_PER_NODE = 8
NUM_WORKERS = NUM_NODES * CORES_PER_NODE
NUM_KILLED_WORKERS = 3
LIMIT_MINUTES = 1  # the least that SLURM gives
SLOW_SECONDS = 150  # of the slowed map: SLURM checks limits only twice a minute, and work must be left then
WAIT_SECONDS = 400
PEER = "submitit with a task per node"
MAX_PEER_RATIO = 6  # that of 0.6.0; both mostly pay for starting workers, of which the peer has an eighth
MAX_GROWTH = 12


class Call(NamedTuple):
    """One call of the function, by its own record."""

    item: int
    pid: int
    worker_pid: int
    job_id: int


class Cost(NamedTuple):
    """The cost of one map whose results were right."""

    cpu_seconds: float
    wall_seconds: float
    item_ms: float


@contextmanager
def running_map(cluster: Cluster, folder: Path, way: str, count: int, **options: Any) -> Iterator[Process]:
    """Start the user's script, and wait for its end on exit; a failure ends the benchmark."""
    folder.mkdir(exist_ok=True)
    script = TOOLS / "bench/map/calls.py"
    command = [sys.executable, str(script), way, str(count), str(folder), json.dumps(options)]
    log = folder / "script.log"
    with log.open("ab") as file:
        driver = subprocess.Popen(
            command, env=driver_environment(cluster), cwd=folder, stdout=file, stderr=file
        )
    try:
        yield driver
        driver.wait(WAIT_SECONDS)
    finally:
        driver.kill()
        if driver.wait():
            print(log.read_text()[-8000:], file=sys.stderr)
    if driver.returncode:
        sys.exit(f"error: the map by {way} ended with code {driver.returncode}")


def take_wrong_results(folder: Path, count: int) -> dict[int, Any]:
    """Return the results that differ from those of a plain loop, by item, and remove their file."""
    path = folder / "results.pickle"
    results = pickle.loads(path.read_bytes())  # noqa: S301 - this program's own script wrote it
    path.unlink()
    return {item: got for item, got in zip(range(count), results, strict=True) if got != square(item)}


def build_placement(work: Path, **site: Any) -> dict[str, Any]:
    """Return the options of a map that fills the cluster."""
    path = work / "site.yaml"
    slurm_options(path, partition="cpu", poll_seconds=2, **site)
    return {"executor": "slurm", "site": str(path), "ntasks": NUM_WORKERS, "mem": "1G"}


# faults


def read_calls(path: Path) -> list[Call]:
    """Return the calls in a file, without a line that is being written."""
    return [Call(*map(int, line.split())) for line in read_or_empty(path).split("\n")[:-1]]


def read_job(cluster: Cluster, job_id: int) -> dict[str, str]:
    """Return SLURM's fields of a job; the id of an array's last task also brings the other tasks."""
    for line in cluster.client("scontrol", "--oneliner", "show", "job", str(job_id)).splitlines():
        if line.startswith(f"JobId={job_id} "):
            return dict(word.split("=", 1) for word in line.split() if "=" in word)
    return {}


def wait_for(what: str, driver: Process, check: Callable[[], object]) -> None:
    """Poll until something has happened during a map; exits if it does not."""
    wait_until(lambda: bool(check()) or driver.poll() is not None, WAIT_SECONDS, step=0.2)
    if not check():
        sys.exit(f"error: waited in vain for {what}")


def hold_call(folder: Path, driver: Process) -> Call:
    """Make the next call stay in the function, and return that call."""
    (folder / "held").unlink(missing_ok=True)
    (folder / "hold").touch()
    wait_for("a call of the function", driver, lambda: read_calls(folder / "held"))
    return read_calls(folder / "held")[0]


def kill_in_call(folder: Path, driver: Process, *, is_worker: bool) -> list[Call]:
    """Kill the worker or the process of a running call; returns the call if the kill has ended it."""
    call = hold_call(folder, driver)
    was_hit = not is_dead(call.pid) and kill(call.worker_pid if is_worker else call.pid)
    return [call] if was_hit and wait_until(lambda: is_dead(call.pid), 10) else []


def count_row(work: str, count: int, expected: int, unit: str) -> Row:
    """Row of a count that must be exact."""
    return new_row(work, count, unit, at_least=expected, at_most=expected)


def disturb_map(cluster: Cluster, folder: Path, count: int, options: dict[str, Any]) -> list[Row]:
    """Run the first map under faults; the rows show that each fault has hit running work."""
    log = folder / "calls"
    with running_map(cluster, folder, "tokenmill", count, **options) as driver:
        wait_for("the first items", driver, lambda: len(read_calls(log)) > count / 50)
        late = hold_call(folder, driver)
        workers = []
        for _ in range(NUM_KILLED_WORKERS):
            workers += kill_in_call(folder, driver, is_worker=True)
        processes = kill_in_call(folder, driver, is_worker=False)
        wait_for("the time limit", driver, lambda: is_dead(late.pid))
        num_left = count - len({call.item for call in read_calls(log)})
        (folder / "slow").unlink()
    cluster.wait_until_idle()  # until its last process has ended, a job is only COMPLETING
    timed_out = [late] if read_job(cluster, late.job_id).get("JobState") == "TIMEOUT" else []
    calls = read_calls(log)
    counts = Counter(call.item for call in calls)
    jobs = [read_job(cluster, job_id) for job_id in {call.job_id for call in calls}]
    num_whole = sum(int(job["NumCPUs"]) == CORES_PER_NODE * int(job["NumNodes"]) for job in jobs)
    rows = [
        count_row("SLURM jobs with whole nodes", num_whole, len(jobs), "jobs"),
        new_row(
            "workers that called the function", len({c.worker_pid for c in calls}), "", at_least=NUM_WORKERS
        ),
    ]
    for fault, hit, expected in (
        ("a killed worker", workers, NUM_KILLED_WORKERS),
        ("a killed process of the function", processes, 1),
        ("SLURM's TIMEOUT", timed_out, 1),
    ):
        num_repeated = sum(counts[call.item] > 1 for call in hit)
        rows.append(count_row(f"ended by {fault}, and made again", num_repeated, expected, "calls"))
    return [
        *rows,
        new_row("not yet begun at the time limit", num_left, "items", at_least=1),
        count_row("given to the function", len(counts), count, "items"),
        # Each of the five faults may cost a batch, and all other work must stay.
        new_row("repeated after the faults", len(calls) - len(counts), "calls", at_most=0.02 * count),
    ]


def fault_rows(cluster: Cluster, work: Path, count: int) -> list[Row]:
    """Map under faults, again once the failing items can succeed, and a third time."""
    folder = work / "faults"
    folder.mkdir()
    (folder / "slow").touch()
    (folder / "broken").touch()
    failing = [0, count // 2 + 7, count - 1]  # at a batch's start, inside one, and at a batch's end
    watch = {"folder": str(folder), "failing": failing, "pause_seconds": SLOW_SECONDS * NUM_WORKERS / count}
    options = build_placement(work, signal_seconds=5) | {"time": f"00:{LIMIT_MINUTES:02}:00", "watch": watch}
    rows = disturb_map(cluster, folder, count, options)
    wrong = take_wrong_results(folder, count)
    num_traced = sum(
        all(
            part in str(wrong.get(item))
            for part in ("in watched_square", f"ValueError: no square of {item}.")
        )
        for item in failing
    )
    rows.append(
        count_row("first map: right and in order", count - len(wrong), count - len(failing), "results")
    )
    rows.append(count_row("first map: failed with their own traceback", num_traced, len(failing), "items"))
    (folder / "broken").unlink()
    for name, expected in (("second map", failing), ("third map", [])):
        (folder / "calls").write_text("")
        with running_map(cluster, folder, "tokenmill", count, **options):
            pass
        cluster.wait_until_idle()
        called = sorted(call.item for call in read_calls(folder / "calls"))
        num_right = count - len(take_wrong_results(folder, count))
        rows.append(new_row(f"{name}: only what had failed", len(called), "calls", ok=called == expected))
        rows.append(count_row(f"{name}: right and in order", num_right, count, "results"))
    return rows


# cost


def read_cpu_seconds() -> float:
    """Return the CPU seconds of all that this program has started, the cluster included."""
    return tree_seconds(os.getpid()) - time.process_time()


def measure(cluster: Cluster, folder: Path, way: str, count: int, **options: Any) -> Cost:
    """Return the cost of a map; exits if a result is wrong."""
    began = time.process_time()
    for item in range(count):
        square(item)
    function_seconds = time.process_time() - began
    cpu_before = read_cpu_seconds()
    script_before = sum(os.times()[2:4])
    began = time.monotonic()
    with running_map(cluster, folder, way, count, **options):
        pass
    wall_seconds = time.monotonic() - began
    script_seconds = sum(os.times()[2:4]) - script_before
    if not cluster.wait_until_idle():
        sys.exit(f"error: {folder.name} has left jobs in the queue")
    cpu_seconds = read_cpu_seconds() - cpu_before
    if wrong := take_wrong_results(folder, count):
        sys.exit(f"error: {folder.name} has {len(wrong)} wrong results, first for item {min(wrong)}")
    cpu = f"{cpu_seconds:.2f} CPU s, of which {script_seconds:.2f} in the script and its children"
    print(f"{folder.name}: {count:,} items in {wall_seconds:.1f} s; {cpu}", flush=True)
    return Cost(cpu_seconds, wall_seconds, 1000 * (cpu_seconds - function_seconds) / count)


def cost_rows(cluster: Cluster, work: Path, count: int) -> list[Row]:
    """Measure tokenmill at two sizes, and its peers."""
    placement = build_placement(work)
    # The first run of an installation packs tokenmill's code, and each node unpacks it.
    measure(cluster, work / "warm-up", "tokenmill", 1, **placement)
    small = measure(cluster, work / "slurm", "tokenmill", count, **placement)
    large = measure(cluster, work / "slurm-large", "tokenmill", 10 * count, **placement)
    local = measure(cluster, work / "processes", "tokenmill", count, executor="processes", workers=2)
    rows = []
    peers = {}
    # Without chunks an item's cost hardly depends on the number of items, so fewer are enough.
    for name, way, size, options in (
        ("submitit with a task per item", "submitit", 2 * NUM_NODES, {"chunksize": 1}),
        (PEER, "submitit", count, {"chunksize": math.ceil(count / NUM_NODES)}),
        ("ProcessPoolExecutor without chunks", "pool", count // 5, {"workers": 2, "chunksize": 1}),
        ("ProcessPoolExecutor with chunks of 1,000", "pool", count, {"workers": 2, "chunksize": 1000}),
    ):
        cost = measure(cluster, work / f"{way}-{options['chunksize']}", way, size, **options)
        rows.append(new_row(f"an item of {size:,}, {name}", cost.item_ms, "ms of CPU", 4))
        peers[name] = cost.item_ms
    for name, cost in (
        (f"{count:,}, tokenmill on SLURM with {NUM_WORKERS} workers", small),
        (f"{10 * count:,}, tokenmill on SLURM with {NUM_WORKERS} workers", large),
        (f"{count:,}, tokenmill on 2 processes", local),
    ):
        beside = {"peer": round(peers[PEER], 4), "ratio": round(cost.item_ms / peers[PEER], 2)}
        rows.append(
            timed_row(f"an item of {name}", cost.item_ms, "ms of CPU", 4, at_most=MAX_PEER_RATIO, **beside)
        )
    for clock, seconds, base in (
        ("CPU", large.cpu_seconds, small.cpu_seconds),
        ("wall", large.wall_seconds, small.wall_seconds),
    ):
        beside = {"peer": round(base, 1), "ratio": round(seconds / base, 2), "at_most": MAX_GROWTH}
        rows.append(timed_row(f"ten times the items, {clock} time", seconds, "s", 1, **beside))
    return rows


def main() -> int:
    """Run the parts; returns the exit code."""
    parts = {"faults": fault_rows, "cost": cost_rows}
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=parts, help="run one part")
    parser.add_argument("--items", type=int, default=100_000, help="the limits are meant for the default")
    parser.add_argument("--work", type=Path, help="empty folder for the runs, which is kept")
    options = parser.parse_args()
    exit_on_sigterm()
    print_versions()
    become_subreaper()
    rows = []
    settings = (f"--cpus={CORES_PER_NODE}", "--slurmd-timeout=100", "--message-timeout=30")  # no node is lost
    with (
        work_folder(options.work) as work,
        running_cluster("whole-node", accounting=True, nodes=NUM_NODES, options=settings) as cluster,
    ):
        for name, part in parts.items():
            if options.only in (None, name):
                rows += part(cluster, work, options.items)
    return report("map", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
