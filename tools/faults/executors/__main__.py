"""Inject every fault of a cluster into a run, resume as a user would, and compare the outputs.

python -m tools.faults.executors --executor processes  # a small set
python -m tools.faults.executors --executor slurm --accounting # on a local SLURM cluster with a database
python -m tools.faults.executors --executor slurm --all  # full size, five seeds, without and with accounting
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.faults.executors import daemons, pools, records, tasks, together
from tools.faults.executors.harness import Result, World
from tools.lib import injection
from tools.lib.cluster import running_cluster
from tools.lib.program import exit_on_sigterm, report, work_folder
from tools.lib.runs import print_versions

BOTH = ("slurm", "processes")
ELSEWHERE = "rows 10: tools.faults.s3; 14, 15: tools.faults.gang; 16: tools.bench.executors"


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A fault."""

    number: int
    """Its number in the table of faults."""
    inject: Callable[[World, int], Result]
    """Disturbs a run and judges it."""
    executors: tuple[str, ...] = BOTH
    """Executors that it applies to."""
    is_random: bool = False
    """True if it has a seed."""


ROWS = (
    Fault(number=2, inject=tasks.failing_shard),
    Fault(number=3, inject=tasks.killed_tasks, is_random=True),
    Fault(number=4, inject=daemons.lost_nodes, executors=("slurm",)),
    Fault(number=5, inject=daemons.killed_controller, executors=("slurm",), is_random=True),
    Fault(number=6, inject=daemons.hung_controller, executors=("slurm",), is_random=True),
    Fault(number=7, inject=daemons.lying_accounting, executors=("slurm",)),
    Fault(number=8, inject=records.killed_driver),
    Fault(number=9, inject=records.full_disks),
    Fault(number=11, inject=records.damaged_files),
    Fault(number=12, inject=tasks.doubled_tasks),
    Fault(number=13, inject=tasks.wrong_clocks),
    Fault(number=17, inject=tasks.straggler),
    Fault(number=18, inject=records.secrets_seen),
    Fault(number=19, inject=tasks.cancelled_tasks),
    Fault(number=20, inject=records.singletons),
    Fault(number=21, inject=together.everything, is_random=True),
    Fault(number=22, inject=pools.killed_pools),
    Fault(number=23, inject=pools.frozen_pools),
)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Command-line options."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--executor", choices=BOTH, default="processes")
    parser.add_argument("--rows", default="", help="numbers of rows with commas between; all if not given")
    parser.add_argument("--seeds", type=int, help="seeds of random rows (1, with --all 5)")
    parser.add_argument("--accounting", action=argparse.BooleanOptionalAction, default=None)
    parser.add_argument("--profile", default="plain", help="of slurm/local_cluster/start (plain)")
    size = parser.add_mutually_exclusive_group()
    size.add_argument("--small", action="store_true", help="few and short runs (default)")
    size.add_argument("--all", action="store_true", help="full size, five seeds, without and with accounting")
    parser.add_argument("--work", type=Path, help="folder of the runs; kept if it is given")
    options = parser.parse_args(arguments)
    known = {row.number for row in ROWS}
    words = [word for word in options.rows.split(",") if word]
    if unknown := [word for word in words if not word.isdigit() or int(word) not in known]:
        parser.error(f"--rows {','.join(unknown)}: expected some of {', '.join(map(str, sorted(known)))}")
    options.rows = [int(word) for word in words] or sorted(known)
    options.seeds = options.seeds or (5 if options.all else 1)
    return options


def inject(row: Fault, world: World, seed: int) -> Result:
    """Inject a fault; an unexpected exception counts as a problem."""
    began = time.monotonic()
    if world.cluster:
        world.cluster.wait_until_idle()
        if problem := world.cluster.renew():
            sys.exit(f"error: no cluster could be started: {problem}")
        world.cluster.undrain()
    try:
        result = row.inject(world, seed)
    except Exception:
        text = traceback.format_exc()
        print(text, file=sys.stderr)
        result = Result(row=row.number, fault=(row.inject.__doc__ or "").splitlines()[0])
        result.problems.append(" ".join(text.split()[-30:]))
    finally:
        end_processes(world)
    result.seconds = result.seconds or time.monotonic() - began
    return result


def end_processes(world: World) -> None:
    """End what a row left behind, in the queue and on this machine."""
    if world.cluster:
        if world.cluster.pid("slurmctld") is None:
            world.cluster.start()
        world.cluster.client("scancel", "--me")
        world.cluster.signal("slurmctld", signal.SIGCONT)
    for pid in world.processes():
        os.kill(pid, signal.SIGKILL)


def show(result: Result) -> None:
    """One line of the table, and a line for each problem."""
    if result.skipped:
        print(f"{result.row:3d}  skipped: {result.skipped} ({result.fault})", flush=True)
        return
    extra = "-" if result.extra is None else str(result.extra)
    extra += "" if result.allowed is None else f"/{result.allowed}"
    seed = "" if result.seed is None else f", seed {result.seed}"
    print(
        f"{result.row:3d}  {'ok ' if result.ok else 'NOT'}  {result.injected:4d}  {result.survived:4d}  "
        f"{result.lost:4d}  {result.doubled:4d}  {result.identical:4d}/{result.compared:<4d}  {extra:>7s}  "
        f"{result.resumes:4d}  {result.seconds:6.1f}  {result.fault}{seed}: {result.number}",
        flush=True,
    )
    for problem in result.problems:
        print(f"          {problem}", flush=True)


HEAD = "row  ok   faults  surv  lost  twice  same files   extra  resumed  seconds"


def line(result: Result, executor: str, accounting: bool) -> dict[str, Any]:
    """A row of the JSON document."""
    seed = "" if result.seed is None else f", seed {result.seed}"
    where = f"{executor}{' with accounting' if accounting else ''}"
    names = ("lost", "doubled", "identical", "compared", "extra", "allowed", "resumes", "number", "problems")
    return {
        "work": f"row {result.row}, {result.fault}{seed}, on {where}",
        "value": result.survived,
        "unit": "faults survived",
        "peer": None,
        "ratio": None,
        "at_least": result.injected,
        "ok": result.ok,
        "seconds": round(result.seconds, 1),
        **{name: getattr(result, name) for name in names},
    }


def run_rows(options: argparse.Namespace, world: World) -> list[dict[str, Any]]:
    """Inject every selected fault that applies to the executor."""
    accounting = world.cluster is not None and world.cluster.accounting
    print(f"\n{options.executor}{', with accounting' if accounting else ''}\n{HEAD}", flush=True)
    lines = []
    for row in ROWS:
        if row.number not in options.rows or options.executor not in row.executors:
            continue
        for seed in range(options.seeds if row.is_random else 1):
            result = inject(row, world, seed)
            show(result)
            if not result.skipped:
                lines.append(line(result, options.executor, accounting))
    return lines


def _slurm_version() -> str:
    command = [shutil.which("slurmctld", path=f"{os.environ['PATH']}:/usr/sbin") or "false", "-V"]
    output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return output.strip() or "SLURM is not installed yet"


def main() -> int:
    """Inject, print the table and the JSON document; returns the exit code."""
    options = parse(sys.argv[1:])
    exit_on_sigterm()
    # a shell starts what it puts in the background with Ctrl-C ignored, and drivers would inherit that
    signal.signal(signal.SIGINT, signal.default_int_handler)
    slurm = options.executor == "slurm"
    print_versions(_slurm_version() if slurm else "no SLURM")
    both = options.all and slurm and options.accounting is None
    lines: list[dict[str, Any]] = []
    with work_folder(options.work) as work:
        for accounting in (False, True) if both else (bool(options.accounting),):
            with running_cluster(options.profile, accounting=accounting) if slurm else nullcontext() as lab:
                folder = work / ("accounting" if accounting else "plain")
                world = World(executor=options.executor, folder=folder, cluster=lab, small=not options.all)
                lines += run_rows(options, world)
    print(f"\nsurv: survived; twice: counted twice; extra: attempts beyond one per shard. {ELSEWHERE}")
    return report("faults", lines)


if __name__ == "__main__":
    sys.exit(main())
