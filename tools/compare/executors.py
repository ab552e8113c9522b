r"""Run a recipe on every executor and compare the checksums of its outputs.

The recipe is the quickstart's, whose input is that of tools/quickstart, or --input; with --recipe it is
another one, whose inputs come with --set. Runs of the executors share nothing but the input. Metrics of
training hold times, so they alone are left out of the comparison.

    python -m tools.compare.executors --recipe fineweb --executors processes slurm mpi \
        --set inputs.crawl=... --set ...
"""

import argparse
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tools.lib.program import ROOT, TOKENMILL, Row, new_parser, new_row, report, shared_data
from tools.lib.quickstart_input import Prepared, prepare
from tools.lib.runs import identical_row, manifest_checksums, print_versions

from tokenmill.recipes.sample_data.archives import load_sources
from tokenmill.run_folder.reading import folders_of

MPI_RANKS = 4
"""Ranks of the mpi executor: more than two, so that several ask rank 0 at once."""
SAMPLE_FILES = "crawl-data/*/segments/*/warc/*[04].warc.gz"
SAMPLE_SHARD_BYTES = 420_000  # so that these few pages still make a launch of more than one array


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    parser.add_argument("--recipe", default="quickstart", help="(default: %(default)s)")
    pages = parser.add_mutually_exclusive_group()
    pages.add_argument("--input", type=Path, help="WARC files of yours, in place of the download")
    pages.add_argument(
        "--prefer-real-pages", action="store_true", help="a sample of the outside data, if that exists"
    )
    parser.add_argument("--cache", type=Path, default=ROOT / ".cache", help="downloads of tools/quickstart")
    parser.add_argument(
        "--executors", nargs="+", default=["local", "processes", "slurm"], help="the first is the reference"
    )
    parser.add_argument("--site", default="local_cluster", help="site of the slurm executor")
    parser.add_argument(
        "--work", type=Path, default=ROOT / "runs" / "compare", help="folder of the runs; emptied first"
    )
    parser.add_argument("--steps", type=int, default=20, help="training steps (default: %(default)s)")
    parser.add_argument(
        "--set", action="append", default=[], metavar="KEY=VALUE", help="override a value of the recipe"
    )
    return parser.parse_args()


def link_sample(folder: Path) -> Path | None:
    """Return a folder with links to some WARC files of the outside data; None if there are none."""
    archives = sorted(shared_data().resolve().glob(SAMPLE_FILES))
    if not archives:
        print(f"{shared_data()} has no crawl, so the quickstart's pages are used", flush=True)
        return None
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for archive in archives:
        (folder / archive.name).symlink_to(archive)
    return folder


def quickstart_values(options: argparse.Namespace) -> list[str]:
    """Overrides that the quickstart's recipe needs."""
    sources = load_sources()
    sample = link_sample(options.work / "pages") if options.prefer_real_pages else None
    prepared: Prepared = prepare(sources, options.cache, sample or options.input)
    values = [
        f"inputs.crawl={json.dumps(prepared.crawl, ensure_ascii=False)}",
        f"inputs.items={prepared.items}",
        f"inputs.language_model={prepared.language_model}",
        f"jobs.train.config.num_steps={options.steps}",
        f"jobs.train.config.schedule.warmup_steps={options.steps // 20}",
        "jobs.size.config.flops=5e10",
    ]
    if sample:
        values.append(f"jobs.extract.sharding.target_bytes={SAMPLE_SHARD_BYTES}")
    return values


def run_one(executor: str, options: argparse.Namespace, values: Sequence[str]) -> tuple[Path, float]:
    """Run the recipe on one executor; returns its folder and wall seconds."""
    run = options.work / executor
    shutil.rmtree(run, ignore_errors=True)
    recipe = options.recipe if "/" in options.recipe else str(ROOT / f"configs/recipes/{options.recipe}.yaml")
    command = [TOKENMILL, "run", recipe, "--run-dir", str(run), "--executor", executor, "--quiet"]
    if executor == "slurm":
        command += ["--site", options.site]
    if executor == "mpi":
        command += ["--workers", str(MPI_RANKS)]
    for value in (*values, *options.set):
        command += ["--set", value]
    started = time.monotonic()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return run, time.monotonic() - started


def array_tasks(run: Path) -> tuple[int, int]:
    """Largest number of array tasks, and of arrays, in one launch of a SLURM run."""
    tasks = arrays = 0
    for launch in run.glob("jobs/*/submissions/*"):
        receipts = [json.loads(path.read_text()) for path in launch.glob("receipt*.json")]
        tasks = max(tasks, sum(receipt["num_tasks"] for receipt in receipts))
        arrays = max(arrays, len(receipts))
    return tasks, arrays


def main() -> int:
    """Compare; returns the exit code."""
    options = parse()
    values = quickstart_values(options) if options.recipe == "quickstart" else []
    print_versions()
    rows: list[Row] = []
    reference: dict[str, dict[str, str]] = {}
    for executor in options.executors:
        run, seconds = run_one(executor, options, values)
        outputs = {job: manifest_checksums(run, job) for job in folders_of(str(run))}
        print(f"{executor}: {sum(map(len, outputs.values()))} files in {seconds:.0f} s", flush=True)
        if executor == "slurm":
            tasks, arrays = array_tasks(run)
            row = new_row("largest launch on slurm", tasks, "array tasks", ok=tasks >= 16 and arrays > 1)
            rows.append(row | {"peer": None, "ratio": round(tasks / 16, 2), "at_least": 1.0})
        rows += [identical_row(f"{job} on {executor}", outputs[job], reference[job]) for job in reference]
        reference = reference or outputs
    return report(f"compare_executors {options.recipe}", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
