"""Training speed on one GPU, against torch's own kernels and a target rate.

    python -m tools.bench.train --gpu                 # kernels, then a Llama of 1.24e9 parameters in bfloat16
    python -m tools.bench.train --gpu --only kernels  # or: exact, model

Every work runs in a process of its own. Times are medians after a warm-up, on random numbers;
``ratio`` is how many times faster than torch's own way ours is. It needs torch, numpy, safetensors and Triton
alone: where tokenmill is not installed, put PYTHONPATH=src before the command.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from importlib import import_module

import torch
from tools.lib.program import ROOT, Row, format_row, machine, new_parser, new_row, report

AREAS = ("exact", "kernels", "model")
MARK = "ROWS "


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    kinds = parser.add_mutually_exclusive_group(required=True)
    kinds.add_argument("--gpu", action="store_true", help="measure on the first GPU")
    kinds.add_argument("--one", nargs=2, metavar=("MODULE", "WORK"), help=argparse.SUPPRESS)
    parser.add_argument("--only", nargs="+", choices=AREAS, default=AREAS, help="parts of --gpu")
    parser.add_argument("--quick", action="store_true", help="few repeats")
    parser.add_argument("--work", default="", help="kernels or models whose name holds this")
    parser.add_argument("--work-seconds", type=float, default=240.0, help="timeout of one (%(default)s)")
    return parser.parse_args()


def in_a_process(options: argparse.Namespace, module: str, work: str) -> list[Row]:
    """The rows of a work; a row that is not ok if it failed."""
    command = [
        sys.executable,
        "-m",
        "tools.bench.train",
        "--one",
        module,
        work,
        *(["--quick"] if options.quick else []),
    ]
    began = time.monotonic()
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=options.work_seconds
        )
        output, error, code = done.stdout, done.stderr, done.returncode
    except subprocess.TimeoutExpired:
        output, error, code = "", f"not done in {options.work_seconds:.0f} s", 124
    print(f"--- {work} ({time.monotonic() - began:.0f} s)", flush=True)
    for line in output.splitlines():
        if line.startswith(MARK):
            rows: list[Row] = json.loads(line.removeprefix(MARK))
            for row in rows:
                print(format_row(row), flush=True)
            return rows
        print(line, flush=True)
    print(error[-3000:], flush=True)
    return [{"work": work, "value": None, "unit": "", "error": f"{code}: {error[-300:]}", "ok": False}]


def exact() -> list[Row]:
    """Triton's kernels against float64, as the tests have it; all at once, for most of it is compiling."""
    program = ROOT / "tests/support/triton_cases.py"
    command = [sys.executable, str(program), "--device", "cuda", "--check"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "src")}
    cases = list(import_module("tests.support.triton_cases").CASES)
    running = [
        subprocess.Popen(
            [*command, case], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=environment
        )
        for case in cases
    ]
    failed = 0
    for process in running:
        output, _ = process.communicate(timeout=500)
        failed += process.returncode != 0
        print(output[-2000:], end="", flush=True)
    work = "kernels whose error is over twice torch's, or that fail"
    return [new_row(work, failed, "kernels", at_most=0)]


def on_the_gpu(options: argparse.Namespace) -> list[Row]:
    """All rows of --gpu."""
    rows = exact() if "exact" in options.only else []
    for area, module in (("kernels", "train.kernels"), ("model", "train.model")):
        if area not in options.only:
            continue
        for work in import_module(f"tools.bench.{module}").WORKS:
            if options.work in work:
                rows += in_a_process(options, module, work)
    fastest = import_module("tools.bench.train.model").best(rows)
    if fastest:
        print(format_row(fastest), flush=True)
        rows.append(fastest)
    return rows


def main() -> int:
    """Measure, print a table and one JSON object."""
    options = parse()
    if options.one:
        module, work = options.one
        print(
            MARK + json.dumps(import_module(f"tools.bench.{module}").WORKS[work](options.quick)), flush=True
        )
        return 0
    print(f"{machine()}; torch {torch.__version__}, {torch.get_num_threads()} threads")
    if not torch.cuda.is_available():
        print("no GPU that torch can use: nothing is measured", file=sys.stderr)
        return report("train", [new_row("GPUs found", 0, "GPUs", at_least=1)])
    print(f"{torch.cuda.get_device_name()}; CUDA {torch.version.cuda}", flush=True)
    rows = on_the_gpu(options)
    if not rows:
        sys.exit(f"--work {options.work}: no kernel or model has this in its name")
    return report("train", rows)


if __name__ == "__main__":
    sys.exit(main())
