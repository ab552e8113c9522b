"""Check that the recipe `web` outlasts pages that raise an error, kill the process or hang.

Three pages are planted among real ones, and a block that fails on them is added to the job `filter`. One
command must complete the run, name the three, and give the documents and tokens of a run without them.

    python -m tools.faults.documents  # with the default time for a document
    python -m tools.faults.documents --hang-seconds 10 --executor mpi
    python -m tools.faults.documents --before ../earlier  # also CPU time beside a checkout with a .venv
"""

import gzip
import itertools
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import yaml
from tools.faults.data.input import record, synthetic_pages
from tools.faults.documents.blocks import FAULTS, HANGS
from tools.lib import injection
from tools.lib.program import ROOT, TOKENMILL, Row, new_row, report, shared_data, timed_row, work_folder
from tools.lib.runs import (
    driver_environment,
    identical_row,
    manifest_checksums,
    print_versions,
    run_cli,
    slurm_options,
    try_cli,
    write_yaml,
)

MAX_SLOWDOWN = 1.03
NUM_ROUNDS = 5
STATUS_SECONDS = 3


def plant(crawl: Sequence[Path], folder: Path, faults: Sequence[str]) -> list[str]:
    """Copy a crawl, with a page for each fault at the end of its first files; returns their URLs."""
    folder.mkdir(parents=True)
    for path in crawl:
        (folder / path.name).write_bytes(path.read_bytes())
    urls = [f"http://site{number}.example/planted/{fault}" for number, fault in enumerate(faults)]
    body = max(itertools.islice(synthetic_pages(), 20), key=len)
    for url, path in zip(urls, itertools.cycle(crawl)):
        with (folder / path.name).open("ab") as file:
            file.write(gzip.compress(record(url, body)))
    return urls


def failing_recipe(path: Path, hang_seconds: float) -> Path:
    """Write the recipe `web` with the block that fails."""
    recipe = yaml.safe_load((ROOT / "configs/recipes/web.yaml").read_text())
    job = recipe["jobs"]["filter"]
    job["config"]["blocks"].insert(0, {"kind": "lambda", "function": "tools.faults.documents.blocks.judge"})
    job["resources"] = {"hang_seconds": hang_seconds}
    return write_yaml(path, recipe)


def run_planted(run: Path, arguments: Sequence[str | Path], urls: Sequence[str]) -> list[Row]:
    """Run the recipe with one command, and read its status meanwhile if a page hangs."""
    log = run.with_suffix(".log")
    began = time.monotonic()
    has_hang = any(url.endswith(HANGS) for url in urls)
    is_shown = False
    with log.open("wb") as file:
        command = [TOKENMILL, "run", *arguments, "--run-dir", run]
        driver = subprocess.Popen(command, env=driver_environment(), cwd=ROOT, stdout=file, stderr=file)
    while has_hang and not is_shown and driver.poll() is None:
        time.sleep(STATUS_SECONDS)
        is_shown = "has stalled" in try_cli("status", run)[1]
    driver.wait()
    output = log.read_text()
    print(output if driver.returncode else "".join(output.partition("warning: filter skipped")[1:]))
    closing = output.partition(f"warning: filter skipped {len(urls)} document")[2]
    rows = [
        new_row("the run completes", time.monotonic() - began, "s", 0, ok=driver.returncode == 0),
        new_row("named at its end", sum(url in closing for url in urls), "pages", at_least=len(urls)),
    ]
    if has_hang:
        rows.append(new_row("status shows the stall", int(is_shown), "yes", at_least=1))
    return rows


def results(run: Path) -> dict[str, str]:
    """Checksums of the final documents and of the token shards."""
    return manifest_checksums(run, "decontaminate") | manifest_checksums(run, "tokens")


def slowdown(folder: Path, inputs: Sequence[str], before: Path) -> Row:
    """Compare the CPU time of `web` without faults; both sides share one core and its changes of speed."""
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    pairs = []
    for number in range(NUM_ROUNDS + 1):
        drivers = []
        for side, checkout in enumerate((ROOT, before.absolute())):
            run = folder / f"timed-{number}-{side}"
            command = [".venv/bin/tokenmill", "run", "web", *inputs, "--run-dir", str(run), "--workers", "1"]
            drivers.append(subprocess.Popen([*command, "--quiet"], cwd=checkout, stdout=subprocess.DEVNULL))
        ends = [os.wait4(driver.pid, 0) for driver in drivers]
        if any(status for _, status, _ in ends):
            sys.exit("a timed run has failed; see above")
        pairs.append([usage.ru_utime + usage.ru_stime for _, _, usage in ends])
    del pairs[0]  # it has compiled the kernels
    ours, earlier = map(statistics.median, zip(*pairs, strict=True))
    ratio = round(statistics.median(now / then for now, then in pairs), 4)
    work = "web without such pages, against before"
    return timed_row(work, ours, "CPU s", 2, peer=round(earlier, 2), ratio=ratio, at_most=MAX_SLOWDOWN)


def main() -> int:
    """Run `web` with and without the planted pages, print a table and one JSON object."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--input", type=Path, default=shared_data() / "crawl-data", help="has *.warc.gz")
    parser.add_argument("--files", type=int, help="WARC files to take; default: all")
    parser.add_argument("--executor", choices=["processes", "mpi", "slurm"], default="processes")
    parser.add_argument("--faults", nargs="+", choices=list(FAULTS), default=["raise", "crash", "sleep"])
    parser.add_argument("--hang-seconds", type=float, default=0.0, help="time for a document; 0: the default")
    parser.add_argument("--before", type=Path, help="an earlier checkout with a .venv")
    parser.add_argument("--work", type=Path, help="keep the runs in this folder")
    options = parser.parse_args()
    crawl = sorted(options.input.rglob("*.warc.gz"))[: options.files]
    if not crawl:
        parser.error(f"{options.input} has no *.warc.gz files: name a folder with real pages by --input")
    print_versions()
    with work_folder(options.work) as folder:
        # Both folders have the same name, since documents record it as their source.
        plant(crawl, folder / "clean/crawl", [])
        clean = ["--set", f"inputs.crawl={folder}/clean/crawl"]
        run_cli("run", "web", *clean, "--run-dir", folder / "reference", env=driver_environment(), cwd=ROOT)
        urls = plant(crawl, folder / "planted/crawl", options.faults)
        executor = ["--executor", options.executor]
        if options.executor == "slurm":
            executor = slurm_options(folder / "site.yaml")
        recipe = failing_recipe(folder / "web.yaml", options.hang_seconds)
        planted = ["--set", f"inputs.crawl={folder}/planted/crawl"]
        if options.files:  # among so few pages, the planted ones are more than a job tolerates by default
            planted += ["--set", "jobs.filter.tolerance.broken_share=0.05"]
        rows = run_planted(folder / "run", [recipe, *planted, *executor], urls)
        rows.append(
            identical_row("documents and tokens", results(folder / "run"), results(folder / "reference"))
        )
        if options.before:
            rows.append(slowdown(folder, clean, options.before))
    return report("documents", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
