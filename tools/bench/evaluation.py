"""Evaluation requests per CPU second, against lm-evaluation-harness.

    python -m tools.bench.evaluation SmolLM2-135M-Instruct.Q4_1.gguf --rows FOLDER --peer PEER/bin/python

Both read the same prompts and weights in float32 on one thread, in turn, once for every batch size of the
peer; the fastest run of each side counts. The folder has rows of benchmarks, for example
arc_easy.validation.jsonl.gz. "Share of products" is the share of our time that the unavoidable matrix
multiplications would take; it is measured on four times as many items, so that batches are full.
"""

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tools.lib import evaluation_job as jobs
from tools.lib.program import Row, machine, new_parser, report, timed_row, work_folder

from tokenmill.evaluation.tasks.suites import PromptingConfig

CLOZE, LETTERS = PromptingConfig(num_shots=0), PromptingConfig(formulation="letters", num_shots=0)
SHOTS = PromptingConfig(formulation="cloze", num_shots=5)
WORKS = (
    ("hellaswag, cloze", "hellaswag", CLOZE, 50, 2.0),
    ("arc_easy, cloze", "arc_easy", CLOZE, 100, 2.0),
    ("mmlu, cloze", "mmlu", CLOZE, 100, 2.0),
    ("arc_easy, cloze, 5 fixed examples", "arc_easy", SHOTS, 50, 4.0),
    ("arc_easy, letters", "arc_easy", LETTERS, 100, 1.3),
    ("mmlu, letters", "mmlu", LETTERS, 100, 1.3),
)
"""Name, benchmark, formulation, number of items, required ratio."""
MIN_SHARE, MAX_MEMORY, START_SECONDS, MAX_GROWTH = 0.75, 0.7, 5.0, 1.15
MANY = 4
"""Factor on the number of items when measuring the share of products and scaling."""


def tasks(options: argparse.Namespace, folder: Path) -> tuple[list[jobs.Task], list[jobs.Task]]:
    """All works with few items and with many, written; examples are the last rows of the file."""
    few, many = [], []
    for work, name, ask, number, _ in WORKS:
        [path] = options.rows.glob(f"{name}.validation.*")
        shots = [last_rows(path, folder / f"{name}-shots.jsonl")] if ask.num_shots else []
        if options.only in work:
            items = jobs.read_items(name, path, ask, MANY * max(int(number * options.scale), 2), shots)
            title = work.replace(", ", "-").replace(" ", "_")
            few.append(jobs.write_task(title, items[::MANY], folder))
            many.append(jobs.write_task(f"{title}-many", items, folder))
    return few, many


def last_rows(path: Path, target: Path) -> Path:
    """A file of the last rows of another."""
    rows = jobs.lines_of(path)[-SHOTS.num_shots :]  # type: ignore[operator]
    target.write_bytes(b"".join(rows))
    return target


def rows_of(
    work: str, min_ratio: float, ours: Sequence[Mapping[str, Any]], theirs: Sequence[Mapping[str, Any]]
) -> list[Row]:
    """Rows of one work: against the peer's best batch size, and with many items against the products."""
    few, many = ours
    requests = sum(len(answer["logprobs"]) for answer in few["items"].values())
    best = min(result["cpu_seconds"] for result in theirs)
    seconds, share = few["cpu_seconds"], many["product_seconds"] / many["cpu_seconds"]
    speed = {"peer": requests / best, "ratio": best / seconds, "at_least": min_ratio}
    return [
        timed_row(work, requests / seconds, "requests/CPU s", **speed),
        timed_row(f"{work}: share of products", share, "", at_least=MIN_SHARE),
    ]


def quickest(runs: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Fastest result of every work over several runs, with the largest memory and start-up time."""
    tasks = {
        name: min((run["tasks"][name] for run in runs), key=lambda result: result["cpu_seconds"])
        for name in runs[0]["tasks"]
    }
    worst = {key: max(run[key] for run in runs) for key in ("peak_bytes", "start_seconds")}
    return {"tasks": tasks, **worst}


def whole_share(ours: Mapping[str, Any]) -> Row:
    """Share of products in the time of all works together, which differs less between runs."""
    products, seconds = (
        sum(task[key] for task in ours["tasks"].values()) for key in ("product_seconds", "cpu_seconds")
    )
    return timed_row("all works: share of products", products / seconds, "", at_least=MIN_SHARE)


def growth(few: Mapping[str, Any], many: Mapping[str, Any]) -> Row:
    """Cost of an item among many relative to its cost among few, over all works."""
    cost = [
        sum(task["cpu_seconds"] / len(task["items"]) for task in ours["tasks"].values())
        for ours in (few, many)
    ]
    return timed_row(f"an item among {MANY} times as many", cost[1] / cost[0], "times", at_most=MAX_GROWTH)


def measure(options: argparse.Namespace, folder: Path) -> list[Row]:
    """All rows."""
    few, many = tasks(options, folder)
    job = jobs.write_model(options.model, folder) | {"tasks": few}
    (folder / "job.json").write_text(json.dumps(job | {"tasks": many, "measure_products": True}))
    of_many = jobs.run(sys.executable, "evaluation_own", folder)
    runs, theirs = [], []
    for batch_size in options.batch_sizes:  # in turn, because the machine's load varies
        (folder / "job.json").write_text(json.dumps(job | {"batch_size": batch_size}))
        runs.append(jobs.run(sys.executable, "evaluation_own", folder))
        theirs.append(jobs.run(options.peer, "evaluation_peer", folder))
        print(f"{theirs[-1]['versions']}, batch size {batch_size}: done", flush=True)
    ours = quickest(runs)
    chosen = [(work, min_ratio) for work, _, _, _, min_ratio in WORKS if options.only in work]
    rows: list[Row] = []
    for (work, min_ratio), (name, result), counted in zip(
        chosen, ours["tasks"].items(), of_many["tasks"].values(), strict=True
    ):
        rows += rows_of(work, min_ratio, [result, counted], [each["tasks"][name] for each in theirs])
    rows.append(whole_share(of_many))
    best = min(each["peak_bytes"] for each in theirs)
    peak = ours["peak_bytes"]
    rows.append(
        timed_row("peak memory", peak / 1e9, "GB", peer=best / 1e9, ratio=peak / best, at_most=MAX_MEMORY)
    )
    work = "from the start to the first answer, without loading weights"
    rows.append(timed_row(work, ours["start_seconds"], "CPU s", at_most=START_SECONDS))
    return [*rows, growth(ours, of_many)]


def main() -> int:
    """Measure, print a table and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("model", type=Path, help="a GGUF file")
    parser.add_argument("--rows", type=Path, required=True, help="folder of the benchmarks' rows")
    parser.add_argument("--peer", required=True, help="Python of an environment with lm-eval")
    parser.add_argument(
        "--batch-sizes", type=int, nargs="+", default=[1, 8, 32], help="the peer's (%(default)s)"
    )
    parser.add_argument(
        "--scale", type=float, default=1.0, help="factor for the number of items (%(default)s)"
    )
    parser.add_argument("--only", default="", help="works whose name holds this")
    options = parser.parse_args()
    print(machine(), flush=True)
    with work_folder() as folder:
        return report("evaluation", measure(options, folder), table=True)


if __name__ == "__main__":
    sys.exit(main())
