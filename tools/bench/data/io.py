"""Reading, writing and the block pipeline: speed, memory, and scaling with input size and cores.

The peer's reader is measured in its executor, as its published figure is, and alone. The input of the
size rows grows from real documents: pieces of a thousand characters of them, each with its own beginning.
"""

import dataclasses
import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from itertools import cycle, islice
from pathlib import Path
from typing import Any, get_args

from tools.bench.data.frame import Bench, Stopwatch, Work
from tools.lib.corpus import documents
from tools.lib.program import TOKENMILL, Row, new_row
from tools.lib.tasks import new_task, piece_of

from tokenmill.data.document import DocumentWriter
from tokenmill.data.formats.reading import Account, ReaderConfig
from tokenmill.data.pipeline import BLOCKS, BlockConfig, PipelineConfig, run
from tokenmill.data.readers import read_documents
from tokenmill.data.words import MAX_CHUNKS
from tokenmill.data.words.table import new_table
from tokenmill.errors import TokenmillError

PIECE_CHARACTERS = 1000
COPIES = 4
"""Times that the corpus is read or written."""
MAX_BLOCK_BYTES = 300_000_000
REQUIRED: dict[str, dict[str, Any]] = {"sample": {"share": 0.5}, "regex": {"pattern": "lorem ipsum"}}
"""Required options of blocks that need no file."""
CHAIN = ("gopher_repetition", "gopher_quality", "c4_quality", "fineweb_quality")


def rows(bench: Bench) -> list[Row]:
    """Reading, writing, memory of blocks, cost by size, two processes."""
    corpus = documents(bench.cache)
    path = bench.folder / "several.jsonl"
    with path.open("wb") as file:  # large enough that a fresh process's first pages do not count
        file.writelines([corpus.path.read_bytes()] * COPIES)
    kwargs = {"path": str(path), "num_bytes": corpus.num_bytes * COPIES}

    def peer(function: str, **more: Any) -> Work:
        return Work("data.io_peer", function, {**kwargs, **more})

    read, write = Work("data.io", "read", kwargs), Work("data.io", "write", kwargs)
    compare = bench.compare
    return [
        compare("JSONL read, the peer in its executor", read, peer("read"), at_least=2, aim=3),
        compare("JSONL read, readers alone", read, peer("read_alone"), at_least=2),
        compare(
            "JSONL write, zstd; the peer's default", write, peer("write", packing="gzip"), at_least=4, aim=6
        ),
        compare("JSONL write, zstd; the peer's zstd", write, peer("write", packing="zstd"), at_least=1),
        memory_of_blocks(bench),
        cost_by_size(bench),
        two_processes(bench),
    ]


def read(path: str, num_bytes: int) -> dict[str, float]:
    """Read JSON lines, with all counters that a job keeps."""
    pieces = (piece_of(path),)
    account = Account()
    with Stopwatch() as watch:
        for _ in read_documents(pieces, ReaderConfig(), account):
            pass
    return watch.figures(num_bytes=num_bytes, documents=account.documents)


class CountingFile:
    """A file that counts the bytes written."""

    def __init__(self, path: Path) -> None:
        self.file, self.num_bytes = path.open("wb"), 0

    def write(self, data: bytes, /) -> int:
        """Take bytes."""
        self.num_bytes += len(data)
        return self.file.write(data)


def write(path: str, num_bytes: int) -> dict[str, float]:
    """Write documents that are in memory, as a job does by default."""
    loaded = list(read_documents([piece_of(path)]))
    folder = Path(tempfile.mkdtemp())
    with Stopwatch() as watch:
        out = CountingFile(folder / "a.jsonl.zst")
        writer = DocumentWriter(out)
        for document in loaded:
            writer.write(document)
        writer.close()
        out.file.close()
    shutil.rmtree(folder)
    return watch.figures(num_bytes=num_bytes, stored_bytes=out.num_bytes)


def pipeline(path: str, kinds: list[str]) -> dict[str, float]:
    """A job: read, pass through blocks, write what is kept and dropped."""
    folder = tempfile.mkdtemp()
    configs = {kind_of(config): config for config in BLOCKS}
    blocks = tuple(configs[kind](**REQUIRED.get(kind, {})) for kind in kinds)
    task = new_task(folder, source=[path])
    warm = Path(folder) / "warm.jsonl"
    warm.write_text(json.dumps({"text": "The words of a page. " * 100}) + "\n")
    run(PipelineConfig(blocks=blocks), new_task(f"{folder}/warm", source=[warm]))  # loads kernels and tables
    with Stopwatch() as watch:
        run(PipelineConfig(blocks=blocks), task)
    shutil.rmtree(folder)
    return watch.figures(documents=task.counters.values["read/documents"])


def kind_of(config: type) -> str:
    """Name of a block in a recipe."""
    return str(next(field.default for field in dataclasses.fields(config) if field.name == "kind"))


def plain_kinds() -> list[str]:
    """Blocks that need no file of their own."""
    result = []
    for config in get_args(BlockConfig):
        try:
            BLOCKS[config](config(**REQUIRED.get(kind_of(config), {})))
        except (TypeError, TokenmillError):  # a value or a file is missing
            continue
        result.append(kind_of(config))
    return result


def memory_of_blocks(bench: Bench) -> Row:
    """The largest peak of resident memory of a job with one block."""
    corpus = documents(bench.cache)
    path = bench.folder / "some.jsonl"
    with corpus.path.open("rb") as source, path.open("wb") as file:
        file.writelines(islice(source, 1000 if bench.quick else None))
    kinds = [kind for kind in plain_kinds() if kind != "extract"]
    peaks = {}
    for kind in kinds:
        figures = bench.measure(Work("data.io", "pipeline", {"path": str(path), "kinds": [kind]}))
        peaks[kind] = figures["peak_rss_bytes"]
    names = sorted(peaks, key=lambda kind: -peaks[kind])
    declared = sum(column.nbytes for column in new_table(MAX_CHUNKS))
    largest = max(peaks[kind] - (declared if kind in CHAIN else 0) for kind in names)
    shown = ", ".join(f"{kind} {peaks[kind] / 1e6:.0f}" for kind in names[:6])
    print(f"peak memory of a job with one block, of {len(names)} kinds, MB: {shown}", flush=True)
    print(f"  the table of words, declared, of what needs words: {declared / 1e6:.0f}", flush=True)
    work = "peak memory of a job with any one block, beside the table of words"
    return new_row(work, largest, "bytes", at_most=MAX_BLOCK_BYTES, declared_bytes=declared, peaks=peaks)


def write_excerpts(source: Path, path: Path, count: int) -> None:
    """Write ``count`` documents, each an excerpt of a real one."""
    texts = [document.text for document in read_documents([piece_of(source)])]
    with path.open("wb") as file:
        for number, text in enumerate(islice(cycle(texts), count)):
            start = number * 7919 % max(1, len(text) - PIECE_CHARACTERS)
            value = {"id": f"grown/{number}", "text": text[start : start + PIECE_CHARACTERS]}
            file.write(json.dumps(value, ensure_ascii=False).encode() + b"\n")


def cost_by_size(bench: Bench) -> Row:
    """CPU time per document of reading, a filter and writing, from few documents to many."""
    source = documents(bench.cache).path
    counts = (10_000, 100_000) if bench.quick else (10_000, 100_000, 1_000_000)
    costs: dict[int, float] = {}
    peaks: dict[int, float] = {}
    for count in counts:
        path = bench.folder / f"grown-{count}.jsonl"
        write_excerpts(source, path, count)
        job = Work("data.io", "pipeline", {"path": str(path), "kinds": ["gopher_quality"]})
        samples = [bench.measure(job) for _ in range(3 if count < 1_000_000 else 1)]
        costs[count] = min(figures["cpu_seconds"] for figures in samples) / count * 1e6
        peaks[count] = max(figures["peak_rss_bytes"] for figures in samples)
        path.unlink()
    print("us per document, and peak memory in MB, by number of documents:", flush=True)
    for count in counts:
        print(f"  {count:>9,} {costs[count]:8.2f} {peaks[count] / 1e6:8.0f}", flush=True)
    growth = costs[counts[-1]] / costs[counts[0]]
    work = f"cost per document at {counts[-1]} against {counts[0]}: read, gopher_quality, write"
    return new_row(work, growth, "ratio", 3, at_most=1.15, us_per_document=costs, peak_rss_bytes=peaks)


def two_processes(bench: Bench) -> Row:
    """Wall time of a job on one worker and on two, of the processes executor."""
    path = bench.folder / "scaling.jsonl"
    write_excerpts(documents(bench.cache).path, path, 150_000)  # long, so that start-up is little of it
    ratios = []
    for _ in range(max(2, bench.rounds)):
        one, two = (
            bench.measure(Work("data.io", "by_workers", {"path": str(path), "workers": n})) for n in (1, 2)
        )
        ratios.append(one["wall_seconds"] / two["wall_seconds"])
        print(
            f"wall: 1 worker {one['wall_seconds']:.2f} s, 2 workers {two['wall_seconds']:.2f} s", flush=True
        )
    best = max(ratios)  # other work on the machine can only spoil it
    work, spread = "1 -> 2 processes: the filters of FineWeb", [round(min(ratios), 3), round(best, 3)]
    return new_row(work, best, "times as fast", 3, spread=spread, at_least=1.8)


def by_workers(path: str, workers: int) -> dict[str, float]:
    """Run the filters; wall seconds count from the start of the first attempt to the end of the last."""
    folder = Path(tempfile.mkdtemp())
    blocks = [{"kind": kind} for kind in CHAIN]
    job = {
        "entry": "tokenmill.data.pipeline.run",
        "inputs": {"source": "text"},
        "config": {"blocks": blocks},
        "sharding": {"target_bytes": -(-Path(path).stat().st_size // 24)},
        "resources": {"tasks": workers},
    }
    recipe = folder / "recipe.yaml"
    recipe.write_text(json.dumps({"name": "scaling", "inputs": {"text": path}, "jobs": {"filter": job}}))
    words = [TOKENMILL, "run", str(recipe), "--run-dir", str(folder / "run"), "--executor", "processes"]
    with Stopwatch() as watch:
        subprocess.run([*words, "--workers", str(workers), "--quiet"], check=True, stdout=subprocess.DEVNULL)
    attempts = list(attempts_of(folder / "run"))
    span = max(item["ended"] for item in attempts) - min(item["started"] for item in attempts)
    shutil.rmtree(folder)
    return watch.figures() | {"wall_seconds": span}


def attempts_of(run_dir: Path) -> Iterator[dict[str, Any]]:
    """Commit records of a run."""
    for path in run_dir.rglob("done/**/*.json"):
        yield json.loads(path.read_text())
    for path in run_dir.rglob("done/*.jsonl"):
        records = map(json.loads, path.read_text().splitlines())
        yield from (record for record in records if "shard" in record)  # the first line may count them
