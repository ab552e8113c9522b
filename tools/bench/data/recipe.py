"""The recipe ``web``, from WARC files to token shards, compared with an earlier checkout and decompression.

Each side is one command. Its figure is the CPU time of all its processes, with imports and the loading of
models; only the first compilation of kernels is left out, by a run over one file before.

The two checkouts run ``web`` as it is shipped, which trains a tokenizer, over all files.
"""

import json
import os
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tools.bench.data.crawl import crawl_files
from tools.bench.data.frame import Bench, Stopwatch
from tools.lib.meter import ONE_THREAD, measure
from tools.lib.program import ROOT, TOKENMILL, Row, format_row, new_row, timed_row
from zlib_ng import gzip_ng

from tokenmill.data.classifiers import language_id

Figures = dict[str, float]
BASELINE = "934c0581"
MAX_SHARE_OF_BASELINE, AIMED_SHARE_OF_BASELINE = 0.65, 0.45
MAX_SHARE_OF_OTHERS = 1.18
"""Of the time of any other checkout; it allows for the spread of measurements."""


def rows(bench: Bench) -> list[Row]:
    """Return the rows of ``web`` over all files."""
    files = crawl_files(bench)
    language_id.obtain(is_needed=True, setting="language_model")
    smallest = min(files, key=lambda path: path.stat().st_size)
    before, commit = earlier_checkout(bench)
    checkouts = {"web": ROOT, "before": before} if before else {"web": ROOT}
    runs: dict[str, list[Figures]] = {name: [] for name in checkouts}
    for name, checkout in checkouts.items():
        run_recipe(bench.folder / name, checkout, "web", [smallest])
    for _ in range(bench.rounds):
        for name, checkout in checkouts.items():
            runs[name].append(run_recipe(bench.folder / name, checkout, "web", files))
    medians = {name: median_figures(figures) for name, figures in runs.items()}
    print(f"{'':<28}" + "".join(f"{name:>12}" for name in medians))
    for key in medians["web"]:
        values = "".join(
            f"{figures.get(key, 0):>12,.{int('seconds' in key)}f}" for figures in medians.values()
        )
        print(f"{key:<28}{values}")
    seconds = medians["web"]["cpu_seconds"]
    floor = statistics.median(decompress(files) for _ in range(3))
    work = "recipe web, as a multiple of decompression alone"
    found = [new_row(work, seconds, "CPU seconds", 1, peer=round(floor, 2), ratio=round(seconds / floor, 1))]
    if before:
        found += earlier_rows(medians["web"], medians["before"], commit)
    print("\n".join(map(format_row, found)), flush=True)
    return found


def earlier_rows(ours: Figures, before: Figures, commit: str) -> list[Row]:
    """Return our share of the earlier checkout's time: of the whole, which is judged, and of a part."""
    work, seconds, earlier = f"recipe web, as a share of {commit}", ours["cpu_seconds"], before["cpu_seconds"]
    limits: Row = {"at_most": MAX_SHARE_OF_OTHERS}
    if commit == BASELINE:
        is_reached = seconds / earlier <= AIMED_SHARE_OF_BASELINE
        limits = {"at_most": MAX_SHARE_OF_BASELINE, "aim": AIMED_SHARE_OF_BASELINE, "aim_reached": is_reached}
    whole = share_row(work, seconds, earlier, limits)
    seconds -= ours["seconds of tokenizer"]
    earlier -= before["seconds of tokenizer"]
    return [whole, share_row(f"{work}, without the tokenizer's training", seconds, earlier, {})]


def share_row(work: str, seconds: float, earlier: float, limits: Row) -> Row:
    """Return a row whose ratio is our share of a time."""
    ratio = round(seconds / earlier, 3)
    return timed_row(work, seconds, "CPU seconds", 1, peer=round(earlier, 1), ratio=ratio, **limits)


def earlier_checkout(bench: Bench) -> tuple[Path | None, str]:
    """Return ``--before``, else ``BASELINE`` from the history if it is there; and the commit."""
    if bench.before:
        command = ["git", "-C", str(bench.before), "rev-parse", "HEAD"]
        commit = subprocess.run(command, capture_output=True, text=True, check=False).stdout[: len(BASELINE)]
        return bench.before.resolve(), commit or "the earlier checkout"
    command = ["git", "-C", str(ROOT), "archive", BASELINE, "src", "configs"]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        print(f"the history lacks {BASELINE}, so no earlier checkout is measured; give one with --before")
        return None, ""
    folder = bench.folder / BASELINE
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    return folder, BASELINE


def run_recipe(folder: Path, checkout: Path, recipe: str, files: list[Path], tokenizer: str = "") -> Figures:
    """Return the figures of a run of a checkout's recipe by its code, with the packages of this Python."""
    paths = [str(checkout / "src"), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = {"PYTHONPATH": os.pathsep.join(paths)}
    probe = [sys.executable, "-c", "import tokenmill; print(tokenmill.__file__)"]
    imported = subprocess.check_output(probe, env=os.environ | environment, text=True).strip()
    if not Path(imported).is_relative_to(checkout):
        sys.exit(f"{checkout} has no src/tokenmill: {imported} would run in its place")
    inputs = {"crawl": json.dumps(list(map(str, files))), "language_model": language_id.cache_path()}
    if tokenizer:
        inputs["tokenizer"] = tokenizer
    command = [TOKENMILL, "run", str(checkout / f"configs/recipes/{recipe}.yaml"), "--run-dir", str(folder)]
    command += ["--executor", "local", *(f"--set=inputs.{name}={value}" for name, value in inputs.items())]
    usage = measure(["env", *ONE_THREAD, f"PYTHONPATH={environment['PYTHONPATH']}", *command], folder)
    figures = {"cpu_seconds": usage.seconds, "peak_rss_bytes": usage.peak_mb * 1e6}
    return figures | {"tokens": count_tokens(folder / "jobs", "*.tokens")} | _job_seconds(folder)


def decompress(files: list[Path]) -> float:
    """Return the CPU seconds in which zlib-ng decompresses some files."""
    watch = Stopwatch()
    for path in files:
        with watch, gzip_ng.open(path) as file:
            while file.read(1 << 18):
                pass
    return watch.cpu_seconds


def median_figures(runs: Sequence[Figures]) -> Figures:
    """Return the median of each figure."""
    return {key: statistics.median(run[key] for run in runs) for key in runs[0]}


def _job_seconds(folder: Path) -> Figures:
    """CPU seconds of each job of a run, from the records of its shards."""
    seconds: Figures = {}
    for job in sorted((folder / "jobs").iterdir()):
        records = [json.loads(path.read_bytes()) for path in (job / "done").rglob("*.json")]
        seconds[f"seconds of {job.name.rpartition('-')[0]}"] = sum(each["cpu_seconds"] for each in records)
    return seconds


def count_tokens(folder: Path, pattern: str) -> int:
    """Tokens of two bytes in some files."""
    return sum(path.stat().st_size for path in folder.rglob(pattern)) // 2
