"""The bill of ``status`` against sacct, on a local SLURM cluster that gives whole nodes.

    python -m tools.compare.billing
    python -m tools.compare.billing --crawl FOLDER --language-model lid.176.ftz

An array of sleeping shards fills two nodes. A gang with a spare node follows and is requeued once, and a gate
ends the run. The partition has billing weights, and the QOS a usage factor. With --crawl, the recipe web is
planned and run, and its waits in the queue are counted.

Results for 16 workers and 128 shards of 8 s, on SLURM 22.05 with nodes of 8 cores (two busy Xeon cores):
sacct charges 1.14 times the core-seconds of the shards. The bill in `status` equals that of sacct, also with
billing weights and in a copy of the run away from the cluster. The estimate without accounting is 0.85 times
as much.
"""

import json
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tools.lib.cluster import Cluster, running_cluster
from tools.lib.program import Row, exit_on_sigterm, new_parser, new_row, report, work_folder
from tools.lib.runs import driver_environment, job_spec, print_versions, run_cli, slurm_options, write_yaml

USAGE_FACTOR = 0.5
WEIGHTS = "CPU=2,Mem=0.25G"
WAIT_SECONDS = 600


class Start(NamedTuple):
    """One start of a SLURM job, by sacct."""

    name: str
    core_seconds: int
    billing_seconds: float


def read_starts(cluster: Cluster) -> list[Start]:
    """Return all that the cluster has run; nothing of tokenmill's code or records is used."""
    fields = "--format=JobName,CPUTimeRaw,ElapsedRaw,AllocTRES"
    starts = []
    for line in cluster.client("sacct", "-XDPn", "--starttime=now-1days", fields).splitlines():
        name, core_seconds, seconds, tres = line.split("|")
        if tres:
            units = int(dict(pair.split("=") for pair in tres.split(","))["billing"])
            starts.append(Start(name, int(core_seconds), USAGE_FACTOR * units * int(seconds)))
    return starts


def read_json(*words: str | Path, env: dict[str, str]) -> Any:
    """Return the JSON of a command, which follows its warnings."""
    output = "\n" + run_cli(*words, "--json", env=env)
    return json.JSONDecoder().raw_decode(output, output.index("\n{") + 1)[0]


def wait_for(what: str, is_there: Callable[[], object]) -> None:
    """Poll until something has happened; exits if it does not."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_there():
        if time.monotonic() > deadline:
            sys.exit(f"error: waited {WAIT_SECONDS} s for {what}")
        time.sleep(3)


def write_recipe(path: Path) -> Path:
    """Write the recipe of the array and the gang."""
    entry = "tools.bench.simulation.jobs.sleep"
    array = job_spec(entry, {}, {"mean_seconds": 8, "sigma": 0.2, "seed": 0}, mode="count", count=128)
    array["resources"] = {"tasks": 16, "memory_bytes": 10**9}
    gang = job_spec(entry, {}, {"mean_seconds": 15, "sigma": 0, "seed": 0})
    gang |= {"layout": "gang", "after": ["array"], "resources": {"tasks": 1, "spare_nodes": 1}}
    return write_yaml(path, {"name": "billing", "inputs": {}, "jobs": {"array": array, "gang": gang}})


def ratio_row(work: str, value: float, peer: float, unit: str, **limits: Any) -> Row:
    """Row of a figure beside another."""
    return new_row(work, value, unit, 1, peer=round(peer, 1), ratio=round(value / peer, 3), **limits)


def bill_rows(work: Path, cluster: Cluster, site: Sequence[str]) -> list[Row]:
    """Run the recipe, and compare its bill on the cluster, away from it, and without accounting."""
    env = driver_environment(cluster)
    run = work / "sleep"
    run_cli("run", write_recipe(work / "sleep.yaml"), "--run-dir", run, *site, "--detach", env=env)
    wait_for("the gang", lambda: list(run.glob("jobs/gang*/**/heartbeats/*/*")))
    (receipt,) = run.glob("jobs/gang*/**/receipt0.json")
    cluster.client("scontrol", "requeue", json.loads(receipt.read_text())["job_id"])
    cluster.wait_until_idle(WAIT_SECONDS)
    wait_for("the final bill", lambda: read_json("status", run, env=env)["bill"]["is_final"])
    starts = read_starts(cluster)
    status = read_json("status", run, env=env)
    copy = shutil.copytree(run, work / "copy", symlinks=True)
    away = read_json("status", copy, env=env | {"PATH": str(work)})["bill"]
    (copy / "billing.json").unlink()
    estimate = read_json("status", copy, env=env | {"PATH": str(work)})["bill"]
    cores = sum(each.core_seconds for each in starts)
    billed = sum(each.billing_seconds for each in starts)
    array = sum(each.core_seconds for each in starts if ".array-" in each.name)
    held = status["jobs"][0]["usage"]["done_seconds"]  # without the workers' start, and their wait at the end
    bill = status["bill"]
    close = {"at_least": 0.95, "at_most": 1.05}
    unit = "billing-seconds"
    return [
        ratio_row(
            "the array in sacct, beside its shards",
            array,
            held,
            "core-seconds",
            at_most=1.3,
            depends_on_load=True,
        ),
        new_row("starts of the gang", sum(".gang-" in each.name for each in starts), "", at_least=2),
        ratio_row("status, beside sacct", 3600 * bill["core_hours"], cores, "core-seconds", **close),
        ratio_row("with weights and usage factor", 3600 * bill["billing_hours"], billed, unit, **close),
        ratio_row("a copy away from the cluster", 3600 * away["billing_hours"], billed, unit, **close),
        ratio_row("the estimate", 3600 * estimate["billing_hours"], billed, unit, ok=estimate["is_estimate"]),
    ]


def web_rows(cluster: Cluster, words: Sequence[str | Path], *, should_run: bool) -> list[Row]:
    """Count the submissions of web, each of which waits in the queue."""
    env = driver_environment(cluster)
    jobs = read_json("plan", "web", *words, env=env)["jobs"]
    num_planned = sum(bool(job["scripts"]) for job in jobs)
    rows = [new_row(f"web as planned, {len(jobs)} jobs", num_planned, "waits", at_least=1, at_most=4)]
    if should_run:
        before = {each.name for each in read_starts(cluster)}
        run_cli("run", "web", *words, env=env)
        cluster.wait_until_idle()
        names = {each.name for each in read_starts(cluster)} - before
        rows.append(new_row("web as run", len(names), "waits", at_least=1, at_most=4))
    return rows


def main() -> int:
    """Compare; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--crawl", type=Path, help="folder of WARC files; without it web is left out")
    parser.add_argument("--language-model", type=Path, help="lid.176.ftz")
    parser.add_argument("--plan-only", action="store_true", help="plan web, but do not run it")
    parser.add_argument("--work", type=Path, help="empty folder for the runs, which is kept")
    options = parser.parse_args()
    if bool(options.crawl) != bool(options.language_model):
        parser.error("give both --crawl and --language-model, or neither")
    exit_on_sigterm()
    print_versions()
    with work_folder(options.work) as work, running_cluster("whole-node", accounting=True) as cluster:
        cluster.client("scontrol", "update", "partition=cpu", f"TRESBillingWeights={WEIGHTS}")
        cluster.client("sacctmgr", "-i", "modify", "qos", "normal", "set", f"UsageFactor={USAGE_FACTOR}")
        site = slurm_options(work / "site.yaml", partition="cpu", poll_seconds=2)
        rows = bill_rows(work, cluster, site)
        if options.crawl:
            words = [
                "--run-dir",
                str(work / "web"),
                *site,
                "--set",
                f"inputs.crawl={options.crawl.resolve()}",
            ]
            words += ["--set", f"inputs.language_model={options.language_model.resolve()}"]
            rows += web_rows(cluster, words, should_run=not options.plan_only)
    return report("compare_billing", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
