"""Whole recipes, from WARC files to token shards, beside an earlier checkout, decompression and datatrove.

Each side is one command. Its figure is the CPU time of all its processes, with imports and the loading of
models; only the first compilation of kernels is left out, by a run over one file before.

- The two checkouts run ``web`` as it is shipped, which trains a tokenizer, over all files.
- datatrove's FineWeb pipeline would take ten minutes or more, so it gets the first 20 MB (with ``--quick``
  one file), and so do our recipes beside it. All three tokenize with GPT-2's tokenizer, and write the
  documents that they drop. Only ours collect statistics and write a report. Only datatrove uses trafilatura's
  duplicate check, shuffles the tokenized documents, and writes gzip.
"""

import itertools
import json
import os
import resource
import shutil
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from huggingface_hub import hf_hub_download
from tools.bench.data.crawl import crawl_files
from tools.bench.data.frame import Bench, Stopwatch, comparison
from tools.lib.program import ROOT, TOKENMILL, Row, format_row, new_row, timed_row
from zlib_ng import gzip_ng

from tokenmill.data.classifiers import language_id

Figures = dict[str, float]
TARGETS = {"fineweb": (1.0, 0.0), "web": (6.0, 15.0)}
"""Recipe -> required and aimed speedup over datatrove."""
QUICK_TARGETS = TARGETS | {"web": (3.0, 0.0)}
"""The same on one file, where half of `web` is its start-up."""
PEER_BYTES = 20_000_000
BASELINE = "934c0581"
MAX_SHARE_OF_BASELINE, AIMED_SHARE_OF_BASELINE = 0.65, 0.45
MAX_SHARE_OF_OTHERS = 1.18
"""Of the time of any other checkout; it allows for the spread of measurements."""
_ONE_THREAD = {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false", "RAYON_NUM_THREADS": "1"}


def rows(bench: Bench) -> list[Row]:
    """Time of ``web`` over all files, and the speedups of ``fineweb`` and ``web`` on some."""
    files = crawl_files(bench)
    language_id.obtain(is_needed=True, setting="language_model")
    smallest = min(files, key=lambda path: path.stat().st_size)
    found = whole_rows(bench, files, smallest)
    if bench.peer_python:
        found += peer_rows(bench, [smallest] if bench.quick else take_bytes(files, PEER_BYTES))
    return found


def whole_rows(bench: Bench, files: list[Path], smallest: Path) -> list[Row]:
    """Return the rows of ``web`` beside decompression and the earlier checkout."""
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


def take_bytes(files: list[Path], num_bytes: int) -> list[Path]:
    """Return the first files that together have at least so many bytes, or else all."""
    totals = itertools.accumulate(path.stat().st_size for path in files)
    return files[: 1 + sum(total < num_bytes for total in totals)]


def peer_rows(bench: Bench, files: list[Path]) -> list[Row]:
    """Return the speedups over datatrove on the same files."""
    tokenizer = hf_hub_download("openai-community/gpt2", "tokenizer.json")
    size = {"num_bytes": sum(path.stat().st_size for path in files)}
    print(
        f"beside datatrove, all read {len(files)} of the files: {size['num_bytes'] / 1e6:.1f} MB", flush=True
    )
    runs: dict[str, list[Figures]] = {name: [] for name in (*TARGETS, "peer")}
    run_recipe(bench.folder / "fineweb", ROOT, "fineweb", files[:1], tokenizer)
    for _ in range(bench.rounds):
        for name in TARGETS:
            runs[name].append(run_recipe(bench.folder / name, ROOT, name, files, tokenizer) | size)
        runs["peer"].append(run_peer(bench, files, tokenizer) | size)
    for name, figures in runs.items():
        seconds = ", ".join(f"{each['cpu_seconds']:.1f}" for each in figures)
        print(f"{name:<8} {figures[0]['tokens']:>12,.0f} tokens in {seconds} CPU seconds")
    return [
        comparison(f"recipe {name}, on the same files", runs[name], runs["peer"], at_least=least, aim=aim)
        | {"tokens": runs[name][0]["tokens"], "peer_tokens": runs["peer"][0]["tokens"]}
        for name, (least, aim) in (QUICK_TARGETS if bench.quick else TARGETS).items()
    ]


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
    figures = _measure(command, folder, environment)
    return figures | {"tokens": _num_tokens(folder / "jobs", "*.tokens")} | _job_seconds(folder)


def run_peer(bench: Bench, files: list[Path], tokenizer: str) -> Figures:
    """Return the figures of a run of datatrove's pipeline."""
    folder = bench.folder / "peer"
    command = [bench.peer_python, "-m", "tools.bench.data.recipe_peer", str(folder)]
    command += [str(language_id.cache_path()), tokenizer, *map(str, files)]
    return _measure(command, folder, {}) | {"tokens": _num_tokens(folder / "tokens", "*.ds")}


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


def _num_tokens(folder: Path, pattern: str) -> int:
    """Tokens of two bytes in some files."""
    return sum(path.stat().st_size for path in folder.rglob(pattern)) // 2


def _measure(command: list[str], folder: Path, environment: Mapping[str, str]) -> Figures:
    shutil.rmtree(folder, ignore_errors=True)
    log = folder.with_suffix(".log")
    with log.open("w") as file:
        variables = {**os.environ, **_ONE_THREAD, **environment}
        process = subprocess.Popen(command, stdout=file, stderr=file, env=variables)
        usage: resource.struct_rusage
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise RuntimeError(f"{' '.join(command[:5])} failed: {log.read_text()[-2000:]}")
    return {"cpu_seconds": usage.ru_utime + usage.ru_stime, "peak_rss_bytes": usage.ru_maxrss * 1024}
