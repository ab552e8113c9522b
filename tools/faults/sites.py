"""Take a crawl to an evaluated model with one command, under the rules of six national centres.

Each centre is a local SLURM cluster with its profile, and the command uses its site file from slurm/,
scaled down to small nodes. Workers and nodes are killed, a partition is drained, a maintenance comes, and the
hours run out and are granted again. Each obstacle must reach a webhook, and the files must be those of a
local run. The training asks for GPUs, which SLURM only counts, and computes on the CPU.

    python -m tools.faults.sites --profiles lumi tacc --work /tmp/sites
    slurm/local_cluster/newest.sh .venv/bin/python -m tools.faults.sites
"""

import argparse
import functools
import getpass
import json
import os
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import yaml
from tools.faults.gang.recipe import make_recipe, small_input
from tools.lib import injection
from tools.lib.centres import pause
from tools.lib.centres.lab import NUM_NODES, Member, receiving_messages, scale_site
from tools.lib.centres.obstacles import LOST_NODE_STEP, TIME_LIMIT_STEP, ObstacleCourse, StuckRunError
from tools.lib.cluster import running_cluster
from tools.lib.program import ROOT, Row, exit_on_sigterm, new_row, report, work_folder
from tools.lib.runs import PROCESSES, identical_row, manifest_checksums, print_versions, write_yaml

CONTROLLERS = {
    "jean-zay": "job",
    "alps": "process",  # a controller would take a whole node
    "lumi": "job",
    "leonardo": "job",
    "nersc": "job",
    "tacc": "process",  # nodes cannot submit
}
IS_OVER = threading.Event()
"""Lets the threads stop their clusters when the program is interrupted."""


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = injection.new_parser(__doc__)
    user = "daemon" if os.getuid() == 0 else getpass.getuser()
    parser.add_argument("--profiles", nargs="+", choices=CONTROLLERS, default=list(CONTROLLERS))
    parser.add_argument("--parallel", type=int, default=2, help="clusters at once (%(default)s)")
    parser.add_argument("--user", default=user, help="who types the commands, if you are root (%(default)s)")
    parser.add_argument("--input", type=Path, help="WARC files of yours, in place of the download")
    parser.add_argument("--cache", type=Path, default=ROOT / ".cache", help="downloads of tools/quickstart")
    parser.add_argument("--work", type=Path, help="keep the runs in this folder")
    return parser.parse_args()


def write_recipe(path: Path, inputs: dict[str, Any], steps: list[int]) -> Path:
    """Write the quickstart's recipe, in which the first job and the training wait to be disturbed."""
    recipe = yaml.safe_load(make_recipe(path, inputs, [(step, "step") for step in steps]).read_text())
    jobs = recipe["jobs"]
    jobs["extract"]["config"]["blocks"].insert(
        0, {"kind": "lambda", "function": "tools.lib.centres.pause.wait"}
    )
    jobs["extract"] |= {"sharding": {"target_bytes": 500_000}, "resources": {"tasks": 4}}
    jobs["train"]["resources"] |= {"tasks": 2, "gpus": 1, "time_seconds": 7200}
    del jobs["generate"], jobs["baseline"]
    return write_yaml(path, recipe)


def run_locally(member: Member, inputs: dict[str, Any]) -> dict[str, str]:
    """Return the checksums of an undisturbed run without SLURM."""
    recipe = write_recipe(member.home / "local.yaml", inputs, [])
    run, log = member.home / "local", member.home / "local.log"
    with member.typing("run", recipe, "--run-dir", run, *PROCESSES, log=log) as command:
        if command.wait():
            sys.exit(f"error: the local run failed:\n{log.read_text()[-4000:]}")
    return manifest_checksums(run)


def run_at_centre(name: str, member: Member, recipe: Path, expected: dict[str, str]) -> list[Row]:
    """Type the one command at a centre, disturb its run, and return the rows."""
    shutil.rmtree(member.home / name, ignore_errors=True)
    folder = member.make_folder(member.home / name)
    run, pauses, log = folder / "run", member.make_folder(folder / "pauses"), folder / "command.log"
    site = scale_site(name) | {"variables": member.variables | {pause.VARIABLE: str(pauses)}}
    webhook = folder / "webhook"
    webhook.touch(mode=0o600)
    words: list[str | Path] = ["run", recipe, "--run-dir", run, "--notify", f"file:{webhook}"]
    words += ["--executor", "slurm", "--site", write_yaml(folder / f"{name}.yaml", site)]
    words += ["--controller", CONTROLLERS[name]]
    with (
        running_cluster(name, nodes=NUM_NODES, member=member.name) as cluster,
        receiving_messages() as (url, messages),
    ):
        member.own(webhook).write_text(url)
        with member.typing(*words, log=log, cluster=cluster) as command:
            course = ObstacleCourse(
                cluster=cluster,
                run=run,
                pauses=pauses,
                messages=messages,
                has_failed=lambda: bool(command.poll()) or IS_OVER.is_set(),
            )
            try:
                course.disturb_workers()
                course.disturb_training()
                course.expect("the end of the run", course.has_ended)
            except StuckRunError as error:
                print(f"{name}: {error}{log.read_text()[-2000:]}", flush=True)
                return [*course.rows, new_row(f"{name}: all obstacles", 0, "runs", at_least=1)]
            cluster.wait_until_idle()
        num_left = len(cluster.client("squeue", "-h").splitlines())
    rows = [*course.rows, identical_row(f"{name}: outputs", manifest_checksums(run), expected)]
    if "container" in site:
        num_outside = sum(not json.loads(path.read_text())["container"] for path in pauses.glob("*.json"))
        rows.append(new_row(f"{name}: started without --environment", num_outside, "workers", at_most=0))
    return [*rows, new_row(f"{name}: left in the queue", num_left, "jobs", at_most=0)]


def main() -> int:
    """Run every profile; returns the exit code."""
    options = parse()
    exit_on_sigterm()
    print_versions()
    with work_folder(options.work) as work, ThreadPoolExecutor(options.parallel) as threads:
        work.chmod(work.stat().st_mode | 0o055)
        member = Member(options.user, work / "home")
        member.make_folder(member.home)
        inputs = small_input(work, options.cache, options.input)
        inputs["language_model"] = str(shutil.copyfile(inputs["language_model"], work / "lid.176.ftz"))
        expected = run_locally(member, inputs)
        recipe = write_recipe(work / "crawl.yaml", inputs, [TIME_LIMIT_STEP, LOST_NODE_STEP])
        visit = functools.partial(run_at_centre, member=member, recipe=recipe, expected=expected)
        try:
            rows = [row for rows in threads.map(visit, options.profiles) for row in rows]
        finally:
            IS_OVER.set()
    return report("faults_sites", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
