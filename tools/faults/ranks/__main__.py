"""Check that `tokenmill status` names the cause within a minute when one rank of a training fails.

Two ranks train on CPUs under NCCL's semantics (lib/nccl_semantics.py): the peer of a lost rank notices
nothing, and a teardown waits for all. In the step after a save, one rank raises torch's error for a full GPU,
raises another error, is killed, or is asked to stop. The gang must end within a minute too, and its next
attempt must reach the weights of an undisturbed run.

    python -m tools.faults.ranks --executors processes slurm mpi torchrun
"""

import contextlib
import json
import subprocess
import sys
import time
from pathlib import Path

from tools.faults.training.cases import write_tokens
from tools.lib import injection
from tools.lib.cluster import Cluster, is_dead, running_cluster
from tools.lib.program import TOKENMILL, Row, format_row, new_row, report, work_folder
from tools.lib.runs import (
    driver_environment,
    manifest_checksums,
    print_versions,
    slurm_options,
    try_cli,
    wait_until,
    write_yaml,
)

from tokenmill.run_folder.reading import folders_of

MAX_SECONDS = 60.0
RUN_SECONDS = 300.0
CAUSES = {"memory": "CUDA out of memory", "raises": "ValueError: a layer has a bug", "killed": "Killed"}
"""Fault -> the words that status must show."""
FAULTS = (*CAUSES, "stopped")


def run_command(run: Path, executor: str, fault: str, rank: int) -> list[str]:
    """Write the recipe of a case, and return the command that runs it."""
    trainer = {"preset": "test", "seq_len": 32, "batch_size": 8, "microbatch_size": 2, "device": "cpu"}
    trainer |= {"num_steps": 6, "checkpoint_every_steps": 3, "parallel": {"sharding": "parameters"}}
    trainer |= {"schedule": {"warmup_steps": 2}}
    train = {
        "entry": "tools.faults.ranks.entry.run",
        "inputs": {"tokens": "tokens"},
        "layout": "gang",
        "config": {"trainer": trainer, "fault": fault, "rank": rank},
        "resources": {"tasks": 2, "memory_bytes": 800_000_000, "time_seconds": 600},
    }
    recipe = {"name": "ranks", "inputs": {"tokens": str(run.parent / "a.tokens")}, "jobs": {"train": train}}
    path = write_yaml(run.with_suffix(".yaml"), recipe)
    command = [TOKENMILL, "run", str(path), "--run-dir", str(run), "--quiet"]
    if executor == "slurm":
        return command + slurm_options(run.parent / "site.yaml", flags={"ntasks-per-node": "1"})
    if executor == "torchrun":
        launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        launcher += ["--nproc-per-node=2", "--max-restarts=1", "--no-python"]
        return [*launcher, *command, "--executor", executor]
    return [*command, "--executor", executor, "--workers", "2"]


def watch_fault(run: Path, fault: str, cluster: Cluster | None) -> list[Row]:
    """Return the times from the fault until status names it, and until all ranks of its attempt are gone."""
    folder = folders_of(str(run))["train"]
    began = json.loads(Path(folder.at("fault.json")).read_text())
    pids = [record["pid"] for record in folder.attempts() if record["started"] < began]

    def is_named() -> bool:
        output = try_cli("status", run, "--details", env=driver_environment(cluster) | {"COLUMNS": "500"})[1]
        lines = [" ".join(line.split()) for line in output.splitlines() if CAUSES[fault] in line]
        if lines:
            print(f"{run.name}: {lines[0]}", flush=True)
        return bool(lines)

    checks = {"status has the cause": is_named} if fault in CAUSES else {}
    checks["all ranks have ended"] = lambda: all(map(is_dead, pids))
    rows = []
    for name, check in checks.items():
        while not (has_happened := check()):
            is_undisturbed = folder.manifest() and len(folder.read_first_ranks()) == 1
            if is_undisturbed or time.time() > began + RUN_SECONDS:
                break
            time.sleep(1)
        rows.append(new_row(f"{run.name}: {name}", time.time() - began, "s", 1, at_most=MAX_SECONDS))
        rows[-1]["ok"] &= has_happened
        rows[-1]["depends_on_load"] = has_happened  # late may be the load, but never is a fault
        print(format_row(rows[-1]), flush=True)
    return rows


def run_case(work: Path, executor: str, fault: str, rank: int, cluster: Cluster | None) -> list[Row]:
    """Return the rows of one run."""
    run = work / f"{executor}-{fault}"
    command = run_command(run, executor, fault, rank)
    log = run.with_suffix(".out")

    def has_fault() -> bool:
        return any(run.glob("jobs/*/fault.json"))

    with log.open("wb") as file:
        driver = subprocess.Popen(command, env=driver_environment(cluster), stdout=file, stderr=file)
    try:
        wait_until(lambda: has_fault() or driver.poll() is not None, RUN_SECONDS)
        rows = watch_fault(run, fault, cluster) if has_fault() else []
        wait_until(lambda: driver.poll() is not None, RUN_SECONDS)
    finally:
        driver.terminate()
    if driver.wait() or has_fault() == (fault == "none"):
        print(log.read_text(errors="replace"))
        return [*rows, new_row(f"{run.name}: exit code", driver.returncode, "", ok=False)]
    num_cut = sum(each.outcome != "done" for each in folders_of(str(run))["train"].read_first_ranks())
    rows.append(
        new_row(f"{run.name}: ended by the fault", num_cut, "attempts", at_least=int(fault != "none"))
    )
    expected, actual = (manifest_checksums(each, "train") for each in (work / "processes-none", run))
    weights = [name for name in expected if "checkpoint/" in name]
    same = sum(actual.get(name) == expected[name] for name in weights)
    return [*rows, new_row(f"{run.name}: weights", same, "files identical", at_least=max(1, len(weights)))]


def main() -> int:
    """Run the cases; returns the exit code."""
    parser = injection.new_parser(__doc__)
    executors = ("processes", "slurm", "mpi", "torchrun")
    parser.add_argument("--executors", nargs="+", choices=executors, default=executors[:2])
    parser.add_argument("--only", nargs="+", choices=FAULTS, default=FAULTS, help="faults")
    parser.add_argument("--rank", type=int, choices=(0, 1), default=1, help="the rank that fails")
    parser.add_argument("--work", type=Path, help="folder of the runs, which is kept")
    options = parser.parse_args()
    print_versions()
    with work_folder(options.work) as work:
        write_tokens(work / "a.tokens", min_id=1)
        rows = [row for row in run_case(work, "processes", "none", 0, None) if not row["ok"]]
        for executor in () if rows else options.executors:
            # These launchers name a killed rank in their own output only, and a stop ends their whole run.
            left_out = ("killed", "stopped") if executor in ("mpi", "torchrun") else ()
            faults = [fault for fault in options.only if fault not in left_out]
            with running_cluster(nodes=3) if executor == "slurm" else contextlib.nullcontext() as cluster:
                rows += [
                    row for fault in faults for row in run_case(work, executor, fault, options.rank, cluster)
                ]
    return report("rank_faults", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
