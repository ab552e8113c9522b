"""The recipe ``web``, from WARC files to token shards, compared with decompression.

The figure is the CPU time of all its processes, with imports and the loading of
models; only the first compilation of kernels is left out, by a run over one file before.

``web`` runs as it is shipped, and so trains a tokenizer.
"""

import json
import os
import statistics
from collections.abc import Sequence
from pathlib import Path

from tools.bench.data.crawl import crawl_files
from tools.bench.data.frame import Bench, Stopwatch
from tools.lib.meter import ONE_THREAD, measure
from tools.lib.program import ROOT, TOKENMILL, Row, format_row, new_row
from zlib_ng import gzip_ng

from tokenmill.data.classifiers import language_id

Figures = dict[str, float]


def rows(bench: Bench) -> list[Row]:
    """Return the rows of ``web`` over all files."""
    files = crawl_files(bench)
    language_id.obtain(is_needed=True, setting="language_model")
    smallest = min(files, key=lambda path: path.stat().st_size)
    run_recipe(bench.folder / "web", "web", [smallest])
    medians = median_figures([run_recipe(bench.folder / "web", "web", files) for _ in range(bench.rounds)])
    for key, value in medians.items():
        print(f"{key:<28}{value:>12,.{int('seconds' in key)}f}")
    seconds = medians["cpu_seconds"]
    floor = statistics.median(decompress(files) for _ in range(3))
    work = "recipe web, as a multiple of decompression alone"
    found = [new_row(work, seconds, "CPU seconds", 1, peer=round(floor, 2), ratio=round(seconds / floor, 1))]
    print("\n".join(map(format_row, found)), flush=True)
    return found


def run_recipe(folder: Path, recipe: str, files: list[Path], tokenizer: str = "") -> Figures:
    """Return the figures of a run of a shipped recipe, with the code of this checkout."""
    paths = [str(ROOT / "src"), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = {"PYTHONPATH": os.pathsep.join(paths)}
    inputs = {"crawl": json.dumps(list(map(str, files))), "language_model": language_id.cache_path()}
    if tokenizer:
        inputs["tokenizer"] = tokenizer
    command = [TOKENMILL, "run", str(ROOT / f"configs/recipes/{recipe}.yaml"), "--run-dir", str(folder)]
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
