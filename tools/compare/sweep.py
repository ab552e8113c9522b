"""A sweep on a local SLURM cluster, compared with single runs.

    python -m tools.compare.sweep
    python -m tools.compare.sweep --work-dir runs/sweep  # keeps the run, whose report.html has table and plot

Three learning rates by two seeds; the highest rate diverges. Each training is followed by an evaluation.
The best member must have the weights of a run without a sweep that sets the same values. Then a fourth rate
is added, with --detach, and the metric is changed.
"""

import json
import random
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tools.lib.cluster import Cluster, running_cluster
from tools.lib.program import Row, exit_on_sigterm, new_parser, new_row, report, work_folder
from tools.lib.runs import (
    driver_environment,
    identical_row,
    job_spec,
    manifest_checksums,
    output_files,
    print_versions,
    run_cli,
    slurm_options,
    training_jobs,
    try_cli,
    write_yaml,
)

from tokenmill.run_folder.reading import folders_of

RATE = "jobs.train.config.schedule.peak_learning_rate"
SEED = "jobs.train.config.seed"
RATES = "1e-3,1e-2,1e30"
TRAINER = {
    "preset": "test",
    "dtype": "float32",
    "seq_len": 32,
    "batch_size": 8,
    "microbatch_size": 8,
    "num_steps": 120,
    "log_every_steps": 10,
    "heldout_every_steps": 10,
    "schedule": {"warmup_steps": 5},
}
WORDS = (
    ("The cat", "A sailor", "My aunt", "The baker", "An owl"),
    ("sees", "paints", "carries", "forgets", "finds"),
    ("a red", "the old", "one small", "the last"),
    ("boat.", "lamp.", "letter.", "apple.", "key."),
)
WAIT_SECONDS = 900


def write_recipe(folder: Path) -> Path:
    """Write documents and a recipe that tokenizes them, trains and evaluates."""
    chance = random.Random(0)
    texts = [" ".join(chance.choice(words) for words in WORDS * 12) for _ in range(400)]
    documents = folder / "documents.jsonl"
    documents.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    jobs = training_jobs("documents", 300, 0.1, TRAINER)
    jobs["train"]["inputs"]["heldout"] = "tokens.heldout"
    inputs = {
        "checkpoint": "train.checkpoint",
        "tokenizer": "tokenizer.tokenizer",
        "heldout": "tokens.heldout",
    }
    jobs["evaluate"] = job_spec("tokenmill.evaluation.runner.run", inputs, {"max_heldout_documents": 10})
    recipe = {"name": "sweep", "inputs": {"documents": str(documents)}, "jobs": jobs}
    return write_yaml(folder / "sweep.yaml", recipe)


def read_attempts(run: Path) -> dict[str, list[dict[str, Any]]]:
    """Return the attempts of each job."""
    return {name: folder.attempts() for name, folder in folders_of(str(run)).items()}


def read_sweep(run: Path) -> dict[str, Any]:
    """Return the part of a run's report that is about its sweep."""
    return dict(json.loads((run / "report.json").read_text())["sweep"])


def count_row(work: str, value: int, expected: int) -> Row:
    """Return a row that is ok if a count is the expected one."""
    return new_row(work, value, "", at_least=expected, at_most=expected)


def check_first_run(run: Path) -> list[Row]:
    """Return the rows on sharing, concurrency, the table and the plot."""
    attempts = read_attempts(run)
    sweep = read_sweep(run)
    spans = [
        (one["started"], one["ended"]) for name in attempts if "train-" in name for one in attempts[name]
    ]
    peak = max(sum(start <= moment < end for start, end in spans) for moment, _ in spans)
    losses = {
        name: json.loads(file.read_text().splitlines()[-1])["heldout_loss"]
        for name, folder in folders_of(str(run)).items()
        if (file := output_files(folder).get("metrics/metrics.jsonl"))
    }
    best = [row["job"] for row in sweep["rows"] if row["is_best"]]
    plots = [figure for figure in sweep["figures"] if figure["kind"] == "series"]
    return [
        count_row(
            "attempts at tokenizing", sum(len(attempts[name]) for name in attempts if "tokens" in name), 1
        ),
        new_row("trainings at one time", peak, "", at_least=2),
        count_row("rows of the table", len(sweep["rows"]), 6),
        count_row("members that diverged", sum(row["state"] == "diverged" for row in sweep["rows"]), 2),
        count_row("evaluations", sum(bool(attempts[name]) for name in attempts if "evaluate" in name), 4),
        new_row(
            "held-out loss of the best",
            min(losses.values()),
            "nats",
            4,
            ok=best == [min(losses, key=losses.__getitem__)],
        ),
        count_row("curves in one plot", len(plots[0]["lines"]) if len(plots) == 1 else 0, 6),
    ]


def compare_with_single_run(recipe: Path, run: Path) -> Row:
    """Return a row that is ok if the best member has the checkpoint of a run with its values."""
    best = read_sweep(run)["rows"][0]
    values = [word for key, value in best["values"].items() for word in ("--set", f"{key}={value}")]
    single = run.with_name("single")
    run_cli("run", recipe, "--run-dir", single, "--executor", "local", *values, env=driver_environment())

    def checksums(folder: Path, job: str) -> Mapping[str, str]:
        return {name.removeprefix(job): value for name, value in manifest_checksums(folder, job).items()}

    return identical_row(
        "the best member and a single run", checksums(run, best["job"]), checksums(single, "train")
    )


def check_more_values(command: Sequence[str | Path], run: Path, cluster: Cluster) -> list[Row]:
    """Add a learning rate without a driver, and rank by the evaluation."""
    before = read_attempts(run)
    more = ("--sweep", f"{RATE}=3e-3,{RATES}", "--set", "sweep.metric=heldout.bits_per_byte", "--detach")
    run_cli(*command, *more, env=driver_environment(cluster))
    is_idle = cluster.wait_until_idle(WAIT_SECONDS)
    after = read_attempts(run)
    state = run_cli("status", run, "--quiet", env=driver_environment(cluster)).strip()
    ranked = [row for row in read_sweep(run)["rows"] if row["origin"] == "evaluate" and row["value"]]
    return [
        count_row("jobs added for one more rate", len(after.keys() - before.keys()), 4),
        count_row("earlier jobs attempted again", sum(after[name] != before[name] for name in before), 0),
        count_row("the detached run ends, and is complete", int(is_idle and state == "complete"), 1),
        count_row("evaluations ranked by bits per byte", len(ranked), 6),
    ]


def main(arguments: Sequence[str]) -> int:
    """Run the sweep; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--work-dir", type=Path, help="a new folder in which the runs are kept")
    options = parser.parse_args(arguments)
    exit_on_sigterm()
    print_versions()
    with work_folder(options.work_dir) as folder, running_cluster() as cluster:
        recipe = write_recipe(folder)
        run = folder / "run"
        command: list[str | Path] = ["run", recipe, "--run-dir", run, "--sweep", f"{SEED}=1,2"]
        command += slurm_options(folder / "site.yaml")
        code, output = try_cli(*command, "--sweep", f"{RATE}={RATES}", env=driver_environment(cluster))
        print(output, flush=True)
        rows = [count_row("exit code", code, 0), *check_first_run(run), compare_with_single_run(recipe, run)]
        (folder / "first-report.html").write_bytes((run / "report.html").read_bytes())
        rows += check_more_values(command, run, cluster)
    return report("compare/sweep", rows, table=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
