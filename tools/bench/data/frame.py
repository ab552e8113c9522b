"""Measurements of tools.bench.data: each in a fresh process, alternating with the peer.

A *work* is a function in a module of tools.bench, called with keyword arguments. It warms up (imports,
models, compiled kernels), then runs the measured code inside ``Stopwatch``::

    def sentences(documents: str) -> dict[str, float]:
        ...                                 # ready
        with Stopwatch() as watch:
            ...                             # what is measured
        return watch.figures(num_bytes=num_bytes, documents=count)

Works of the peer are in modules that do not import tokenmill, and run with the peer's Python.
"""

import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from tools.lib.program import Row, peak_bytes, timed_row

MARK = "FIGURES "


class Stopwatch:
    """CPU and wall seconds of a ``with`` block in this process, all threads included."""

    def __init__(self) -> None:
        self.cpu_seconds, self.wall_seconds = 0.0, 0.0

    def __enter__(self) -> "Stopwatch":
        self._cpu, self._wall = time.process_time(), time.perf_counter()
        return self

    def __exit__(self, *_: object) -> None:
        self.cpu_seconds += time.process_time() - self._cpu
        self.wall_seconds += time.perf_counter() - self._wall

    def figures(self, **more: float) -> dict[str, float]:
        """The times, peak resident memory in bytes, and further metrics."""
        times = {"cpu_seconds": self.cpu_seconds, "wall_seconds": self.wall_seconds}
        return {**times, "peak_rss_bytes": peak_bytes(), **more}


@dataclass(frozen=True)
class Work:
    """A function to measure, with JSON keyword arguments; ``module`` is relative to tools.bench."""

    module: str
    function: str
    arguments: Mapping[str, Any]


@dataclass(frozen=True)
class Bench:
    """Options of a benchmark run."""

    folder: Path
    """Scratch folder for inputs and outputs."""
    cache: Path
    """Folder of inputs that are kept between runs."""
    peer_python: str
    """Interpreter of an environment with the peer; empty: the peer is not measured."""
    quick: bool
    rounds: int
    """Measurements of each side."""
    crawl: Path | None = None
    """Folder of WARC files for whole recipes."""
    dolma_python: str = ""
    """Interpreter of an environment with dolma; empty: it is not measured."""
    tokenizers: Sequence[Path] = ()
    """The ``tokenizer.json`` files that the area ``encoders`` measures. The first is GPT-2's."""
    texts: Path | None = None
    """JSON lines for the area ``encoders``, if not the usual corpus."""

    def measure(self, work: Work, *, python: str = sys.executable) -> dict[str, float]:
        """Metrics of one call in a fresh process."""
        command = [python, "-m", "tools.bench.data.frame", work.module, work.function]
        command.append(json.dumps(dict(work.arguments)))
        threads = {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false", "RAYON_NUM_THREADS": "1"}
        environment = {**os.environ, **threads}
        done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
        for line in reversed(done.stdout.splitlines()):
            if line.startswith(MARK):
                figures: dict[str, float] = json.loads(line.removeprefix(MARK))
                return figures
        raise RuntimeError(f"{work.module}.{work.function} failed ({done.returncode}): {done.stderr[-2000:]}")

    def pair(self, module: str, function: str, arguments: Mapping[str, Any]) -> tuple[Work, Work]:
        """Our work and the peer's work of the same name, each with its own ``folder``."""
        ours = Work(module, function, {**arguments, "folder": str(self.folder / "ours")})
        return ours, Work(f"{module}_peer", function, {**arguments, "folder": str(self.folder / "peer")})

    def alternate(self, ours: Work, peer: Work) -> tuple[list[dict[str, float]], list[dict[str, float]]]:
        """Metrics of both sides, measured in turns so that a slow minute hits both."""
        mine, theirs = [], []
        for _ in range(self.rounds):
            mine.append(self.measure(ours))
            if self.peer_python:
                theirs.append(self.measure(peer, python=self.peer_python))
        return mine, theirs

    def compare(self, work: str, ours: Work, peer: Work, *, at_least: float, aim: float = 0.0) -> Row:
        """Row of our speedup in CPU time; ``at_least`` is required, ``aim`` is the target.

        Both works return ``num_bytes``: UTF-8 bytes of text, or another measure of the amount of work.
        """
        return comparison(work, *self.alternate(ours, peer), at_least=at_least, aim=aim)


def rate_of(figures: Mapping[str, float]) -> float:
    """Megabytes (10 ** 6 bytes) per CPU second."""
    return figures["num_bytes"] / 1e6 / max(figures["cpu_seconds"], 1e-9)


def comparison(
    work: str,
    ours: Sequence[Mapping[str, float]],
    peer: Sequence[Mapping[str, float]],
    *,
    at_least: float,
    aim: float = 0.0,
) -> Row:
    """A row from the figures of both; without a peer nothing is claimed."""
    rates = sorted(map(rate_of, ours))
    spread, peak = [round(rates[0], 2), round(rates[-1], 2)], max(each["peak_rss_bytes"] for each in ours)
    unit = "MB of input per CPU second"
    row = timed_row(work, statistics.median(rates), unit, 2, spread=spread, peak_rss_bytes=peak)
    text = f"{work:<44} {row['value']:>9.2f} MB/s ({rates[0]:.2f} to {rates[-1]:.2f})"
    if peer:
        peer_rates = sorted(map(rate_of, peer))
        ratio = statistics.median(rates) / statistics.median(peer_rates)
        row |= {
            "peer": round(statistics.median(peer_rates), 3),
            "peer_spread": [round(peer_rates[0], 3), round(peer_rates[-1], 3)],
            "ratio": round(ratio, 2),
            "at_least": at_least,
            "aim": aim,
            "aim_reached": bool(aim) and ratio >= aim,
            "ok": ratio >= at_least,
        }
        verdict = "aim reached" if row["aim_reached"] else "ok" if row["ok"] else "NOT MET"
        text += (
            f"  peer {row['peer']:>8.3f}  ratio {ratio:>7.1f}  at least {at_least:g}  aim {aim:g}  {verdict}"
        )
    else:
        text += "  peer not measured"
    print(text, flush=True)
    return row


if __name__ == "__main__":  # MODULE FUNCTION ARGUMENTS: call a work and print its metrics
    function = getattr(import_module(f"tools.bench.{sys.argv[1]}"), sys.argv[2])
    print(MARK + json.dumps(function(**json.loads(sys.argv[3]))), flush=True)
