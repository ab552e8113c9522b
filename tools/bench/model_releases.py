r"""Speed of inference, evaluation and alignment on a CPU beside that of an earlier release.

    git worktree add ../earlier 57a3b5e
    python -m tools.bench.model_releases ../earlier MODEL --rows FOLDER --problems gsm8k.jsonl \
        --preferences pairs.jsonl

The works are tokenmill's sides of bench/inference, bench/evaluation (with generated answers) and
bench/alignment, whose arguments these are. Both checkouts run at the same time on one core and count CPU
time, as in bench/data_releases.
"""

import argparse
import json
import os
import runpy
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

from tools.lib import evaluation_job as jobs
from tools.lib.program import ROOT, Row, format_row, machine, new_parser, new_row, report, work_folder

from tokenmill.evaluation.tasks.items import Problem

MIN_RATIO = 0.95
"""Required speed relative to the earlier release."""
_SPEEDS = """
import json, sys, time
time.perf_counter = time.process_time
from tools.bench.inference.own import speeds
print(json.dumps(speeds(**json.load(sys.stdin))))
"""
_EVALUATION = """
import gc, runpy
gc.disable()  # as timeit does: one full collection would cost the task that it hits a tenth of its time
runpy.run_path("tools/lib/evaluation_own.py", run_name="__main__")
"""

Speeds = Mapping[str, float]
Work = Callable[[Path, Path], Speeds]
"""(checkout, empty folder) -> name -> speed."""


def bench(name: str) -> dict[str, Any]:
    """The names of another benchmark."""
    return runpy.run_module(f"tools.bench.{name}")


def python(checkout: Path, arguments: list[str], given: object = None) -> str:
    """Last line that a Python prints with the code of a checkout."""
    env = {**os.environ, "PYTHONPATH": f"{checkout}/src:{checkout}/tools", "OMP_NUM_THREADS": "1"}
    command, text = [sys.executable, *arguments], json.dumps(given)
    done = subprocess.run(
        command, input=text, cwd=checkout, env=env, stdout=subprocess.PIPE, text=True, check=True
    )
    return done.stdout.strip().rpartition("\n")[2]


def inference(options: argparse.Namespace, _: Path) -> Iterator[Work]:
    """Tokens per second, for weights of 32 and of 4 bits."""
    for bits in ("32 bits", "4 bits"):
        job = {"model": options.model, "engine": bench("inference")["BITS"][bits][1][""], "threads": 1}

        def work(checkout: Path, _: Path, bits: str = bits, job: object = job) -> Speeds:
            speeds = json.loads(python(checkout, ["-c", _SPEEDS], job))
            return {f"{kind}, {bits}": speeds[kind] for kind in ("one text", "sixteen texts", "prompt")}

        yield work


def evaluation(options: argparse.Namespace, folder: Path) -> Iterator[Work]:
    """Items per second."""
    names = bench("evaluation")
    bench("inference")["write_file"](options.model, folder / "model.gguf", "float32")
    tasks, _ = names["tasks"](argparse.Namespace(rows=options.rows, only="", scale=options.scale), folder)
    problems = jobs.read_items("gsm8k", options.problems, names["CLOZE"], 8)
    short = [replace(each, max_new_tokens=48) for each in problems if isinstance(each, Problem)]
    tasks.append(jobs.write_task("gsm8k", short, folder))
    tasks = [{**task, "file": str(folder / task["file"])} for task in tasks]  # both checkouts read them
    job = jobs.write_model(folder / "model.gguf", folder) | {"tasks": tasks}

    def work(checkout: Path, own: Path) -> Speeds:
        (own / "job.json").write_text(json.dumps(job))
        python(checkout, ["-c", _EVALUATION, str(own)])
        results = json.loads((own / "own.json").read_text())["tasks"]
        return {name: len(result["items"]) / result["cpu_seconds"] for name, result in results.items()}

    yield work


def alignment(options: argparse.Namespace, _: Path) -> Iterator[Work]:
    """Steps per second."""
    names = bench("alignment")
    sizes = argparse.Namespace(**vars(options), steps=2, characters=300, new_tokens=32, no_recompute=False)
    for method in names["METHODS"]:

        def work(checkout: Path, own: Path, method: str = method) -> Speeds:
            job = names["job_of"](method, sizes) | {"folder": str(own)}
            return {
                method: 1 / json.loads(python(checkout, ["tools/bench/alignment/own.py"], job))["seconds"]
            }

        yield work


AREAS = {"inference": inference, "evaluation": evaluation, "alignment": alignment}


def compare(area: str, work: Work, earlier: Path) -> Iterator[Row]:
    """Rows of a work that both checkouts do at the same time."""
    with work_folder() as one, work_folder() as other, ThreadPoolExecutor(2) as pool:
        ours, theirs = pool.map(work, (ROOT, earlier), (one, other))
    for name, speed in ours.items():
        peer, ratio = round(theirs[name], 3), round(speed / theirs[name], 3)
        yield new_row(f"{area}: {name}", speed, "a CPU second", 3, peer=peer, ratio=ratio, at_least=MIN_RATIO)


def main() -> int:
    """Measure every work, print its rows and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("earlier", type=Path, help="checkout of the earlier release")
    parser.add_argument("model", type=os.path.abspath, help="a Hugging Face folder with a chat template")
    parser.add_argument("--rows", type=Path, required=True, help="folder of the benchmarks' rows")
    parser.add_argument("--problems", type=Path, required=True, help="rows of GSM8K")
    parser.add_argument("--preferences", required=True, help="JSON lines with prompt, chosen and rejected")
    parser.add_argument(
        "--scale", type=float, default=0.2, help="share of the evaluation's items (%(default)s)"
    )
    parser.add_argument("--only", nargs="+", choices=AREAS, default=list(AREAS), help="areas")
    options, rows = parser.parse_args(), []
    if not (options.earlier / "tools/bench/inference/own.py").is_file():
        parser.error(f"{options.earlier} is no checkout with tools/bench/inference/own.py")
    print(machine())
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    with work_folder() as folder:
        for area in options.only:
            for work in AREAS[area](options, folder):
                found = list(compare(area, work, options.earlier.absolute()))
                print(*map(format_row, found), sep="\n", flush=True)
                rows += found
    return report("model_releases", rows)


if __name__ == "__main__":
    sys.exit(main())
