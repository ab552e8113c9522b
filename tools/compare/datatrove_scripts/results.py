"""Reads what a script of tools.compare.datatrove_scripts has left, and compares two sides."""

import fnmatch
import gzip
import hashlib
import json
import zlib
from pathlib import Path
from typing import Any

from tools.compare.datatrove_scripts.examples import Example
from tools.lib.program import Row, new_row, timed_row

QUALITY_FILTERS = ("Gopher Repetition", "Gopher Quality", "C4 Quality", "FineWeb Quality")
MIN_FILTER_RATIO = 8
EMPTY = "empty"


class Result:
    """One side's files, by kind and name."""

    def __init__(self, folder: Path, example: Example) -> None:
        self.root = folder / "files"
        self.example = example
        self.facts = json.loads((folder / "facts.json").read_text())
        self.log = (folder / "notes/log").read_text(errors="replace")
        self.outputs: dict[str, str] = {}
        self.completions: dict[str, int] = {}
        self.logs: dict[str, bool] = {}
        self.counts: dict[str, Any] = {}
        self.timings: list[tuple[str, float, float]] = []  # block, seconds, and those of loading among them
        stages = [path.parent for path in self.root.rglob("completions")]
        for index, stage in enumerate(
            sorted(stages, key=lambda path: (path / "completions").stat().st_mtime)
        ):
            self._read_stage(stage, str(stage.relative_to(self.root) if example.names_logs else index))
        for path in self.root.rglob("*"):
            if path.is_file() and path.parent.name != "slurm_logs" and not set(stages) & set(path.parents):
                self.outputs[str(path.relative_to(self.root))] = _digest(path)

    def _read_stage(self, stage: Path, name: str) -> None:
        for path in stage.glob("completions/*"):
            self.completions[f"{name}/{path.name}"] = path.stat().st_size
        for path in stage.glob("logs/*"):
            self.logs[f"{name}/{path.name}"] = b"Processing done" in path.read_bytes()
        for path in [*stage.glob("stats/*"), *stage.glob("stats.json")]:
            for index, block in enumerate(json.loads(path.read_text())):
                loading = _read_total(block["stats"].pop("loading_seconds", 0))
                counts = {key: _select_counts(value) for key, value in block["stats"].items()}
                self.counts[f"{name}/{path.name}, block {index}, {block['name']}"] = counts
                if path.parent != stage:
                    self.timings.append((block["name"], _read_total(block["time_stats"]), loading))

    def list_gaps(self) -> list[str]:
        """Return what the script should have left and did not, since two empty results would be equal."""
        filled = [name for name, digest in self.outputs.items() if digest != EMPTY]
        gaps = [f"nothing in {each}" for each in self.example.results if not fnmatch.filter(filled, each)]
        if len(self.completions) != self.example.num_ranks:
            gaps.append(f"{len(self.completions)} completions of {self.example.num_ranks}")
        if self.facts["exit_code"] != 0:
            gaps.append(f"exit code {self.facts['exit_code']}")
        return gaps

    def sum_seconds(self, names: tuple[str, ...], *, with_loading: bool) -> float:
        """Return the CPU seconds of some blocks for all documents, with or without the loading of spaCy."""
        return sum(
            total if with_loading else total - loading
            for block, total, loading in self.timings
            if any(name in block for name in names)
        )


def _read_total(metric: Any) -> float:
    total: float = metric["total"] if isinstance(metric, dict) else metric
    return total


def _digest(path: Path) -> str:
    """Return the checksum of a file's content; gzip's header is left out, since it has the time."""
    content = path.read_bytes()
    try:
        content = gzip.decompress(content) if path.suffix == ".gz" else content
    except (OSError, EOFError, zlib.error):
        return f"damaged: {path}"
    return EMPTY if content in (b"", b"{}") else hashlib.sha256(content).hexdigest()


def _select_counts(value: Any) -> Any:
    """Leave out mean and variance, whose last digits depend on the order in which ranks are added."""
    return {key: value.get(key) for key in ("total", "n", "min", "max")} if isinstance(value, dict) else value


def check_complete(work: str, result: Result) -> Row:
    """Return the row that says whether a script ran to its end, with results."""
    gaps = result.list_gaps()
    if gaps:
        print(f"{work}: {'; '.join(gaps)}\n{result.log[-2000:]}")
    return new_row(work, len(gaps), "missing or empty results", at_most=0)


def compare(work: str, unit: str, own: dict[str, Any], peer: dict[str, Any]) -> Row:
    """Return a row that is ok if both sides have the same, and something; prints the first differences."""
    different = sorted(name for name in own.keys() | peer.keys() if own.get(name) != peer.get(name))
    for name in different[:3]:
        print(f"{work}: {name}\n  tokenmill: {own.get(name)}\n  datatrove: {peer.get(name)}")
    return new_row(work, len(peer.keys() - different), unit, peer=len(peer), ok=bool(peer) and not different)


def judge(name: str, side: str, own: Result, peer: Result) -> list[Row]:
    """Return the rows of one script on one of tokenmill's executors."""
    work = f"{name} on {side}"
    kill = own.facts["kill"]
    is_hit = (
        bool(kill) and (own.root / kill["completion"]).exists() and bool(kill["node"]) == (side == "slurm")
    )
    rows = [
        check_complete(work, own),
        new_row(work, int(is_hit), "worker killed in a running rank, which then completed", at_least=1),
        new_row(work, own.facts["num_left"], "processes left behind", at_most=0),
        compare(work, "equal output files", own.outputs, peer.outputs),
        compare(work, "equal completions", own.completions, peer.completions),
        compare(work, "logs of finished ranks", own.logs, peer.logs),
        compare(work, "blocks with equal counts", own.counts, peer.counts),
    ]
    if expected := own.example.replaced:
        said = " ".join(line for line in own.log.splitlines() if "with tokenmill's" in line)
        num_named = sum(block in said for block in expected)
        rows.append(new_row(work, num_named, "blocks named as replaced", at_least=len(expected)))
    if name == "fineweb":
        for title, names, with_loading, limit in (
            ("four quality filters, with loading", QUALITY_FILTERS, True, {}),
            ("four quality filters, once loaded", QUALITY_FILTERS, False, {"at_least": MIN_FILTER_RATIO}),
            ("all six filters, with loading", ("FILTER",), True, {}),
        ):
            seconds = [each.sum_seconds(names, with_loading=with_loading) for each in (own, peer)]
            rows.append(_compare_seconds(f"{work}, {title}", seconds[0], seconds[1], limit))
    return rows


def judge_whole(name: str, side: str, own: Result, peer: Result) -> list[Row]:
    """Return the rows of a run in which, as in datatrove's, no worker was killed."""
    work = f"{name} on {side}, undisturbed"
    return [
        check_complete(work, own),
        compare(work, "equal output files", own.outputs, peer.outputs),
        _compare_seconds(f"{work}, the whole", own.facts["seconds"], peer.facts["seconds"], {}),
    ]


def _compare_seconds(work: str, own: float, peer: float, limit: dict[str, Any]) -> Row:
    ratio = round(peer / own, 2) if own else 0
    return timed_row(work, own, "CPU s", 2, peer=round(peer, 2), ratio=ratio, **limit)
