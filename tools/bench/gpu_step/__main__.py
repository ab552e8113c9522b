"""MODELLED tokens/s of training steps on H100s, beside an earlier checkout and beside `tokenmill plan`.

    python -m tools.bench.gpu_step --before ../earlier          # a checkout, as from `git worktree add`
    python -m tools.bench.gpu_step moe-30b --profile 20
    python -m tools.bench.gpu_step llama-8b moe-30b sft-8b --first-step-check

No GPU is needed, and none is measured. One rank's real step runs on the stand-in of tools/null_gpu, and its
kernels, launches and messages are priced by price.py. Experts are evenly loaded, and no rank is
late. For torchtitan's own code this model is 5 to 25 % above published figures. The checkout of --before
must have the same module names as this one.
"""

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from tools.bench.gpu_step.jobs import JOBS
from tools.bench.gpu_step.price import PricedStep, price
from tools.lib.program import ROOT, Row, exit_on_sigterm, format_row, new_parser, new_row, report, work_folder
from tools.null_cuda import build

MAX_PLAN_ERROR = 0.2
MAX_SLOWDOWN = 0.02
MAX_CHECK_STEPS = 3


def trace_step(arguments: list[str], checkout: Path, trace: Path, env: Mapping[str, str]) -> PricedStep:
    """Trace a recipe's step with the source of a checkout, and return its price."""
    own = {"NULL_GPU_MODE": "count", "NULL_GPU_ARCH": "90", "CUDA_VISIBLE_DEVICES": "0"}
    own |= {"NULL_GPU_TRACE": str(trace), "NULL_GPU_TIMED": "1"}
    own["PYTHONPATH"] = env["PYTHONPATH"].replace(str(ROOT / "src"), str(checkout.resolve() / "src"))
    command = [sys.executable, "-m", "tools.bench.gpu_step.trace", *arguments]
    with tempfile.TemporaryDirectory(prefix="tokenmill-") as folder:
        if subprocess.run(command, env={**env, **own}, cwd=folder, stdout=sys.stderr, check=False).returncode:
            sys.exit(f"{trace.stem}: the step has failed with the source of {checkout}")
    return price(trace)


def print_profile(name: str, step: PricedStep, num_lines: int) -> None:
    """Print where the time of a step goes."""
    facts = step.facts
    counts = f"{facts['launches']:,} launches, {facts['syncs']} syncs, {facts['peak'] / 1e9:.1f} GB"
    print(f"{name}: {step.seconds:.3f} s, {counts}; {facts.get('layout', '')}")
    print("   ", ", ".join(f"{category} {share:.1%}" for category, share in sorted(step.shares().items())))
    for (category, site), seconds in sorted(step.sites.items(), key=lambda item: -item[1])[:num_lines]:
        print(f"    {seconds / step.seconds:6.1%} {category:13} {site}")


def judge_check(name: str, check: PricedStep, step: PricedStep, num_lines: int) -> Iterator[Row]:
    """Yield the time of a first-step check that passes, and the memory that the allocator holds for it."""
    facts = check.facts
    if "usable" not in facts:
        sys.exit(
            f"{name}: the job has left it out, since it is turned off or a whole microbatch would not fit"
        )
    print_profile(name, check, num_lines)
    yield new_row(name, check.seconds / step.seconds, "steps", 2, at_most=MAX_CHECK_STEPS)
    yield new_row(
        f"{name}, memory", facts["reserved"] / 1e9, "GB", 1, at_most=round(facts["usable"] / 1e9, 1)
    )


def measure(name: str, options: argparse.Namespace, work: Path, env: Mapping[str, str]) -> Iterator[Row]:
    """Yield the rows of a job."""
    job = JOBS[name]
    arguments = [job.recipe, *job.overrides, *options.set]
    own_env = {**env, "NULL_GPU_CHECK": "1"} if options.first_step_check else env
    step = trace_step(arguments, ROOT, work / f"{name}.trace", own_env)
    print_profile(name, step, options.profile)
    if options.first_step_check:  # the last one before the step, since an SFT first checks its scoring
        yield from judge_check(
            f"{name}, first-step check", price(work / f"{name}.trace", -2), step, options.profile
        )
    speed = step.tokens_per_second
    yield new_row(name, speed, "tokens/s a GPU", 0, at_least=job.at_least)
    planned = step.facts["planned"]
    limits = {"at_least": 1 - MAX_PLAN_ERROR, "at_most": 1 + MAX_PLAN_ERROR}
    yield new_row(f"{name}, by plan", planned, "tokens/s a GPU", 0, ratio=round(planned / speed, 3), **limits)
    if job.stock:  # if this row fails, torch's kernel is as good as ours and should replace it
        stock_env = {**env, "NULL_GPU_STOCK": job.stock}
        stock = trace_step(arguments, ROOT, work / f"{name}.stock.trace", stock_env).tokens_per_second
        label = f"{name}, with torch's {job.stock}"
        ratio = round(stock / speed, 3)
        yield new_row(label, stock, "tokens/s a GPU", 0, ratio=ratio, at_most=1 - MAX_SLOWDOWN)
    if options.before:
        before = trace_step(arguments, options.before, work / f"{name}.before.trace", env).tokens_per_second
        ratio = round(speed / before, 3)
        yield new_row(f"{name}, before", before, "tokens/s a GPU", 0, ratio=ratio, at_least=1 - MAX_SLOWDOWN)


def main() -> int:
    """Build the stand-in, and trace the jobs."""
    parser = new_parser(__doc__)
    parser.add_argument("jobs", nargs="*", help=f"by default all: {', '.join(JOBS)}")
    parser.add_argument("--before", type=Path, metavar="CHECKOUT", help="no job may be over 2 %% slower")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="for every job")
    parser.add_argument(
        "--profile", type=int, default=0, metavar="N", help="list the costliest lines of code"
    )
    parser.add_argument("--first-step-check", action="store_true", help="also price it, before the step")
    parser.add_argument("--work", type=Path, help="a folder that keeps the traces")
    parser.add_argument("--folder", type=Path, default=build.FOLDER, help="of the stand-in: %(default)s")
    options = parser.parse_args()
    if unknown := [name for name in options.jobs if name not in JOBS]:
        parser.error(f"there is no job {unknown[0]}; there are {', '.join(JOBS)}")
    if options.before and not (options.before / "src/tokenmill").is_dir():
        parser.error(
            f"--before: {options.before} is no checkout; make one with git worktree add FOLDER COMMIT"
        )
    exit_on_sigterm()
    if obstacle := build.obstacle(options.folder):
        sys.exit(obstacle)
    env = build.environment(options.folder.resolve())
    rows = []
    with work_folder(options.work) as work:
        for name in options.jobs or JOBS:
            for row in measure(name, options, work, env):
                print(format_row(row), flush=True)
                rows.append(row)
    return report("bench/gpu_step", rows)


if __name__ == "__main__":
    sys.exit(main())
