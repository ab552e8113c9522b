"""Check the recipe smollm3-whole at full size, without a GPU, against the published training.

    python -m tools.compare.smollm3 CONFIGS --nanotron CHECKOUT
    python -m tools.compare.smollm3 CONFIGS --only slurm --centre jean-zay
    python -m tools.compare.smollm3 CONFIGS --only fit --jobs long64k sft

CONFIGS has checkouts of huggingface/smollm and huggingface/alignment-handbook, under these paths.

    plan    the CPU time of `tokenmill plan`, on 45 TB of sparse files and a tokenizer of 128,256 ids
    slurm   sbatch queues every script, on a local cluster with a centre's rules and its real nodes
    fit     one rank of each training runs its first-step check and two steps on the H100 of tools/null_gpu
    tokens  of each source, against the published weights, batches and steps
    rates   of every step, against the schedulers of nanotron and transformers
"""

import argparse
import contextlib
import json
import os
import resource
import runpy
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from tools.compare.smollm3 import peer
from tools.compare.smollm3.inputs import RECIPE, make_inputs
from tools.compare.smollm3.published import compare_rates, compare_tokens
from tools.faults import real_size
from tools.lib.cluster import running_cluster
from tools.lib.program import (
    TOKENMILL,
    TOOLS,
    Row,
    exit_on_sigterm,
    new_parser,
    new_row,
    report,
    timed_row,
    work_folder,
)
from tools.null_cuda import build

from tokenmill import recipes

PARTS = ("plan", "slurm", "fit", "tokens", "rates")
MAX_PLAN_SECONDS = 60
PLAN = Path("plan.json")


def make_plan(centre: str, overrides: Sequence[str]) -> tuple[Any, float]:
    """Write the plan, and return it with its CPU seconds."""
    command = [TOKENMILL, "plan", RECIPE, "--executor", "slurm", "--site", centre, "--json"]
    command += [f"--set={each}" for each in overrides]
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"the plan has failed:\n{done.stderr}")
    PLAN.write_text(done.stdout)
    return json.loads(done.stdout), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before


def submit_scripts(centre: str, plan: Any) -> Iterator[Row]:
    """Queue and cancel the scripts of every job; jobs that share an allocation share its script."""
    scripts = {job["name"]: job["scripts"] for job in plan["jobs"]}
    faults = [stop for stop in plan["summary"]["stops"] if not stop.startswith(real_size.DISK_STOP)]
    num_accepted = 0
    for job in plan["jobs"]:
        if not any(scripts[name] for name in (job["group"]["jobs"] if job["group"] else [job["name"]])):
            faults.append(f"{job['name']} has no script")
        elif refusal := real_size.submit(job["scripts"]):
            faults.append(f"{job['name']}: {refusal}")
        else:
            num_accepted += len(job["scripts"])
    total = sum(map(len, scripts.values()))
    yield new_row(f"slurm: {centre} accepts", num_accepted, f"scripts of {len(scripts)} jobs", at_least=total)
    yield new_row(f"slurm: {centre}", len(faults), "; ".join(["stops and refusals", *faults]), at_most=0)


def fit_trainings(overrides: Sequence[str], names: Sequence[str]) -> list[Row]:
    """Return the rows of the trainings on the stand-in."""
    if obstacle := build.obstacle(build.FOLDER):
        return [new_row(f"fit: not run: {obstacle}", 1, "errors", at_most=0)]
    command = [sys.executable, "-m", "tools.compare.smollm3.fit", str(PLAN), json.dumps(overrides), *names]
    env = build.environment(build.FOLDER)
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as worker:
        try:
            return list(runpy.run_path(str(TOOLS / "null_gpu"))["read_rows"](worker))
        finally:
            worker.terminate()


def judge(options: argparse.Namespace) -> Iterator[Row]:
    """Yield the rows of the chosen parts."""
    parts = set(options.only)
    overrides = make_inputs(peer.read_tunings(options.configs)["sft"]["chat_template"]) + options.set
    jobs = {job.name: job for job in recipes.load_recipe(RECIPE, overrides).jobs}
    if "rates" in parts:
        yield from compare_rates(jobs, options.configs, options.nanotron)
    if parts == {"rates"}:
        return
    with contextlib.ExitStack() as stack:
        if "slurm" in parts:
            cluster = stack.enter_context(running_cluster(options.centre, real_size=True))
            stack.enter_context(mock.patch.dict(os.environ, cluster.environment, clear=True))
        plan, seconds = make_plan(options.centre, overrides)
        if "slurm" in parts:
            yield from submit_scripts(options.centre, plan)
    if "plan" in parts:
        yield timed_row("plan", seconds, "CPU s", 1, at_most=MAX_PLAN_SECONDS)
    if "tokens" in parts:
        yield from compare_tokens(jobs, plan, options.configs)
    if "fit" in parts:
        yield from fit_trainings(overrides, options.jobs)


def main() -> int:
    """Run the chosen parts; return the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("configs", type=lambda text: Path(text).resolve(), metavar="CONFIGS")
    parser.add_argument("--nanotron", type=lambda text: Path(text).resolve(), help="a checkout, for rates")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="default: all")
    parser.add_argument("--centre", choices=real_size.CENTRES, default="alps", help="%(default)s")
    parser.add_argument("--jobs", nargs="+", default=[], help="for fit; default: all trainings")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="change the recipe")
    parser.add_argument("--work", type=Path, help="a folder that keeps the inputs and the plan")
    options = parser.parse_args()
    for name in (peer.PRETRAININGS, peer.TUNINGS):
        if not (options.configs / name).is_dir():
            parser.error(f"{options.configs / name} is missing; clone that repository from GitHub")
    if "rates" in options.only and not (options.nanotron and (options.nanotron / peer.SCHEDULER).is_file()):
        parser.error(f"rates needs --nanotron, a checkout of huggingface/nanotron with {peer.SCHEDULER}")
    exit_on_sigterm()
    with work_folder(options.work) as folder, contextlib.chdir(folder):
        rows = list(judge(options))
    return report("compare/smollm3", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
