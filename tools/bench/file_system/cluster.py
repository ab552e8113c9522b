"""Traces a real job on SLURM for ``bench/file_system``: its start, a busy minute, and its other shards."""

import math
import shlex
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import yaml
from tools.bench.file_system.trace import STRACE, Call, count_between, read_calls
from tools.lib.cluster import running_cluster
from tools.lib.program import TOKENMILL, TOOLS
from tools.lib.runs import VARIABLES, driver_environment, run_cli, wait_until, write_yaml

from tokenmill.recipes.sample_data.warc import Page, write_file

_NUM_SHARDS = 2100
"""Enough for all kinds of records to be folded while the job runs."""
_BUSY_SECONDS = 60.0
"""A whole lease, the longest period of anything that a pool does."""
_TEXT = "<p>The miller of the old town ground wheat for the farmers, and they paid him in the autumn.</p>"


@dataclass(frozen=True, kw_only=True)
class ClusterTrace:
    """The calls at one size: counts of the start, and calls a second while all workers are busy."""

    num_nodes: int
    num_workers: int
    driver_start: int
    pools_start: int
    workers_start: int
    pools_busy: float
    workers_busy: float
    per_shard: float
    plan_reads: int
    driver_plan_reads: int


def _write_recipe(folder: Path, model: Path, num_workers: int) -> Path:
    """Write the job ``extract`` of ``web``, over archives of one page each."""
    (folder / "crawl").mkdir(parents=True)
    (folder / "gate").mkdir()
    html = f'<html lang="en"><meta name="robots" content="all"><article>{_TEXT * 20}</article></html>'
    first = folder / "crawl/0.warc.gz"
    write_file(
        [Page(url="https://mill.example/", html=html.encode(), seconds=0, source="")], first, "made up"
    )
    for number in range(1, _NUM_SHARDS):
        (folder / f"crawl/{number}.warc.gz").hardlink_to(first)
    web = yaml.safe_load((TOOLS.parent / "configs/recipes/web.yaml").read_text())
    job = web["jobs"]["extract"]
    job["config"]["blocks"].append(
        {"kind": "tools.bench.file_system.gate.Gate", "folder": str(folder / "gate")}
    )
    job["sharding"] |= {"target_bytes": first.stat().st_size, "split_files": False}
    job["resources"] = {"tasks": num_workers, "memory_bytes": 10**9, "hang_seconds": 3600}
    inputs = {
        "crawl": str(folder / "crawl"),
        "language_model": str(model),
        "url_lists": web["inputs"]["url_lists"],
    }
    jobs = {"url_list": web["jobs"]["url_list"], "extract": job}
    return write_yaml(folder / "recipe.yaml", {"name": "load", "inputs": inputs, "jobs": jobs})


def _write_site(folder: Path) -> Path:
    python = folder / "python"
    trace = f"{shlex.join(STRACE)} {shlex.quote(str(folder))}/node-$$.trace"
    python.write_text(f'#!/bin/sh\nexec {trace} {shlex.quote(sys.executable)} "$@"\n')
    python.chmod(0o755)
    site = {
        "python": str(python),
        "variables": VARIABLES,
        "environment": ["PATH", "HOME"],
        "share_allocations": "never",
    }
    return write_yaml(folder / "site.yaml", site)


def trace_cluster(folder: Path, model: Path, num_nodes: int, per_node: int) -> ClusterTrace:
    """Run the job on a new cluster of whole nodes."""
    num_workers = num_nodes * per_node
    recipe = _write_recipe(folder, model, num_workers)
    gate = folder / "gate"
    one_shard = ("--set", f"inputs.crawl={folder}/crawl/0.warc.gz", "--executor", "local")
    run_cli("run", recipe, "--run-dir", folder / "kernels", *one_shard, env=driver_environment())
    next(gate.glob("*.arrived")).unlink()
    options = ("--no-accounting", f"--cpus={per_node}", f"--memory={2000 * per_node}", "--slurmd-timeout=600")
    command = [*STRACE, folder / "driver.trace", TOKENMILL, "run", recipe, "--run-dir", folder / "run"]
    command += ["--executor", "slurm", "--site", _write_site(folder)]
    with (
        running_cluster(
            "whole-node", nodes=num_nodes, options=(*options, "--message-timeout=100")
        ) as cluster,
        (folder / "driver.log").open("wb") as log,
    ):
        (gate / "closed").touch()
        driver = subprocess.Popen(
            list(map(str, command)), env=driver_environment(cluster), stdout=log, stderr=log
        )
        try:
            have_arrived = wait_until(
                lambda: len(list(gate.glob("*.arrived"))) >= num_workers or driver.poll() is not None, 900, 1
            )
            busy_from = time.time()
            time.sleep(_BUSY_SECONDS if driver.poll() is None else 0)
            (gate / "closed").unlink()
            if not have_arrived or driver.wait(1800):
                sys.exit(f"the run has failed: {(folder / 'driver.log').read_text()[-2000:]}")
        finally:
            driver.terminate()
    return _count(folder, num_nodes, num_workers, busy_from)


def _count(folder: Path, num_nodes: int, num_workers: int, busy_from: float) -> ClusterTrace:
    pools: list[Call] = []
    workers: list[Call] = []
    for trace in folder.glob("node-*.trace"):
        calls = read_calls(trace, folder / "run")
        agents = {call.thread for call in calls if ".pool.json" in call.path}
        attempts = [call.time for call in calls if "/extract-" in call.path and "/attempts" in call.path]
        if attempts:  # else it is the node of the job before
            own = agents | {calls[0].thread}
            # The pool's children before its workers try imports and make the plan.
            others = {call.thread for call in calls if call.time >= min(attempts)} - own
            for call in calls:
                (workers if call.thread in others else pools).append(call)
    driver = read_calls(folder / "driver.trace", folder / "run")
    busy_until = busy_from + _BUSY_SECONDS
    both = pools + workers
    # The first shards have their leases and records from before the busy minute.
    early = [
        call
        for call in both
        if any(f"/{name}" in call.path for name in ("leases", "attempts", "logs", "done"))
    ]
    of_shards = count_between(early, 0, busy_from) + count_between(both, busy_until, math.inf)
    return ClusterTrace(
        num_nodes=num_nodes,
        num_workers=num_workers,
        driver_start=count_between(driver, 0, busy_from),
        pools_start=count_between(pools, 0, busy_from),
        workers_start=count_between(workers, 0, busy_from),
        pools_busy=count_between(pools, busy_from, busy_until) / _BUSY_SECONDS,
        workers_busy=count_between(workers, busy_from, busy_until) / _BUSY_SECONDS,
        per_shard=of_shards / _NUM_SHARDS,
        plan_reads=_count_plan_reads(both),
        driver_plan_reads=_count_plan_reads(driver),
    )


def _count_plan_reads(calls: list[Call]) -> int:
    """Count each opening as a read of the whole plan."""
    return sum(
        call.name == "openat" and "/extract-" in call.path and call.path.endswith("/plan.jsonl")
        for call in calls
    )
