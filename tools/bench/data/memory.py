"""Memory of 24 processes that clean documents on one node, and whether they share their tables.

All run FineWeb's filters, a quality classifier and decontamination over the same documents, wait at a
barrier, and read their ``/proc/PID/smaps``: private pages, shared pages, and resident pages of the tables.
The peak counts anonymous pages. The tables have realistic sizes and random contents. A second round starts
without compiled kernels, like the first run of a release.
"""

import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, fields
from itertools import islice
from pathlib import Path

import numpy as np
from tools.bench.data.filters import CHAIN, apply_blocks, block_of, quickstart_model
from tools.bench.data.frame import MARK, Bench, Stopwatch
from tools.lib.corpus import documents
from tools.lib.program import Row, new_row
from tools.lib.tasks import piece_of

from tokenmill.data.decontaminate import Decontaminate, DecontaminateConfig, IndexedItem, write_index
from tokenmill.data.document import DocumentWriter
from tokenmill.data.filters.base import Block
from tokenmill.data.filters.classifier import Classifier, ClassifierConfig, LabelScore
from tokenmill.data.filters.url import Url, UrlConfig
from tokenmill.data.readers import read_documents
from tokenmill.data.trained.fasttext_training import FastTextWeights, ModelShape
from tokenmill.data.url_lists import write_list

NUM_PROCESSES, NUM_WITHOUT_KERNELS = 24, 4
NUM_DOMAINS, NUM_NGRAMS, NUM_BUCKETS, DIM = 4_560_000, 2_000_000, 500_000, 32
MAX_BYTES = 300_000_000
MAX_COPIES = 1.05
TIMEOUT_SECONDS = 600
_HEAD = re.compile(r"^[0-9a-f]+-[0-9a-f]+ \S+ \S+ \S+ \S+ *(.*)$")


@dataclass(frozen=True)
class Memory:
    """Memory of a process, in bytes."""

    peak: float
    """Peak resident size without file-backed pages (tables and shared code)."""
    private: float
    """Pages that no other process has."""
    pss: float
    """Proportional set size: each page divided by the number of processes that map it."""
    resident: float
    """All pages, shared ones and tables included."""
    tables: float
    """Resident pages of tables."""
    tables_pss: float
    """The same, each divided by the processes that have it."""


def rows(bench: Bench) -> list[Row]:
    """Private memory, peak beside the tables, copies of the tables; with and without compiled kernels."""
    corpus = documents(bench.cache, count=600)
    path = bench.folder / "memory.jsonl"
    with corpus.path.open("rb") as source, path.open("wb") as file:
        file.writelines(islice(source, 30 if bench.quick else 600))
    tables = bench.folder / "tables"
    write_tables(tables)
    kwargs = {"path": str(path), "tables": str(tables), "model": str(quickstart_model(bench.cache))}
    usage = run_together(bench.folder, kwargs, NUM_PROCESSES)
    first = run_together(bench.folder, kwargs, NUM_WITHOUT_KERNELS, with_kernels=False)
    work = f"the same peak at the first start, no kernel compiled yet, {len(first)} processes at once"
    return [*rows_of(usage, tables), megabytes(work, [item.peak for item in first])]


def rows_of(usage: list[Memory], tables: Path) -> list[Row]:
    """Rows of the processes' memory."""
    size = sum(path.stat().st_size for path in tables.iterdir())
    whole = max(item.tables for item in usage)
    copies = sum(item.tables_pss for item in usage) / whole
    total = sum(item.pss for item in usage)
    name = f"a process of {len(usage)}: FineWeb's filters, classifier, decontamination"
    work = f"copies of the tables in memory, {len(usage)} processes"
    result = [
        megabytes(f"private memory of {name}", [item.private for item in usage]),
        megabytes(f"peak beside tables and shared code of {name}", [item.peak for item in usage]),
        new_row(work, copies, "copies", 3, at_most=MAX_COPIES, declared_bytes=size, resident_bytes=whole),
    ]
    print(f"{result[2]['work']}: {copies:.3f} of {whole / 1e6:.0f} MB (files: {size / 1e6:.0f} MB)")
    resident = statistics.median(item.resident - item.tables for item in usage)
    print(f"a process's resident pages beside the tables, shared code included: {resident / 1e6:.0f} MB")
    print(f"all {len(usage)} processes together, each page once: {total / 1e6:.0f} MB", flush=True)
    return result


def megabytes(work: str, values: list[float]) -> Row:
    """A row of the largest value."""
    largest = max(values)
    print(f"{work}: {largest / 1e6:.0f} MB (median {statistics.median(values) / 1e6:.0f}), at most 300")
    spread = [round(min(values) / 1e6, 1), round(largest / 1e6, 1)]
    return new_row(work, largest / 1e6, "MB", 1, spread=spread, at_most=MAX_BYTES / 1e6)


def write_tables(folder: Path) -> None:
    """A list of domains, an index of n-grams and a classifier, all of random numbers."""
    folder.mkdir()
    rng = np.random.default_rng(1)

    def hashes(count: int) -> np.ndarray[tuple[int], np.dtype[np.uint64]]:
        return np.unique(rng.integers(0, 2**64, count, np.uint64))

    with (folder / "domains.urls").open("wb") as file:
        write_list(file, {"domains": hashes(NUM_DOMAINS), "urls": hashes(NUM_DOMAINS // 100)}, {})
    ngrams = hashes(NUM_NGRAMS)
    with (folder / "tests.ngrams").open("wb") as file:
        items = [IndexedItem(task="made up", id="1", text="nothing")]
        write_index(file, ngrams, np.zeros(len(ngrams), np.uint32), items, ngram_words=12)
    words = [(f"word{number}".encode(), 10) for number in range(20_000)]
    weights = FastTextWeights(
        shape=ModelShape(dim=DIM, num_buckets=NUM_BUCKETS),
        words=[(b"</s>", 10), *words],
        labels=[("good", 2), ("bad", 1)],
        rows=rng.random((len(words) + 1 + NUM_BUCKETS, DIM), np.float32) - np.float32(0.5),
        outputs=rng.random((2, DIM), np.float32),
    )
    with (folder / "quality.bin").open("wb") as file:
        weights.write(file)


def run_together(
    folder: Path, kwargs: dict[str, str], count: int, *, with_kernels: bool = True
) -> list[Memory]:
    """Start ``count`` processes; returns the memory of each when all have finished their work."""
    with tempfile.TemporaryDirectory(dir=folder) as meeting:
        environment = dict(os.environ)
        if not with_kernels:
            environment["NUMBA_CACHE_DIR"] = f"{meeting}/kernels"
        arguments = json.dumps({**kwargs, "meeting": f"{meeting}/ready", "count": count})
        Path(meeting, "ready").mkdir()
        command = [sys.executable, "-m", "tools.bench.data.frame", "data.memory", "clean", arguments]
        running = [
            subprocess.Popen(
                command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
            )
            for _ in range(count)
        ]
        return [read_memory(process) for process in running]


def read_memory(process: "subprocess.Popen[str]") -> Memory:
    """Memory that a process reported."""
    output, errors = process.communicate(timeout=TIMEOUT_SECONDS)
    for line in output.splitlines():
        if line.startswith(MARK):
            figures = json.loads(line.removeprefix(MARK))
            return Memory(**{field.name: figures[field.name] for field in fields(Memory)})
    raise RuntimeError(f"a process of the memory bench failed ({process.returncode}): {errors[-2000:]}")


def clean(path: str, tables: str, model: str, meeting: str, count: int) -> dict[str, float]:
    """Filter documents, wait for the other processes, and measure memory."""
    blocks = blocks_of(Path(tables), model)
    piece = piece_of(path)
    kept = 0
    with tempfile.TemporaryFile() as file, Stopwatch() as watch:
        writer = DocumentWriter(file)
        for document in apply_blocks(blocks, read_documents([piece])):
            writer.write(document)
            kept += 1
        writer.close()
    figures = watch.figures(documents=kept)
    barrier(Path(meeting, "done"), Path(meeting), count)
    figures |= pages(Path("/proc/self/smaps").read_text(), tables)
    figures["peak"] = watch.figures()["peak_rss_bytes"] - figures.pop("files")
    barrier(Path(meeting, "seen"), Path(meeting), count)
    return figures


def blocks_of(tables: Path, model: str) -> list[Block]:
    """FineWeb's filters, then a classifier that keeps all, and decontamination."""
    keep = (LabelScore(label="good", min_score=0.0),)
    return [
        Url(UrlConfig(list_path=str(tables / "domains.urls"))),
        *(block_of(name, model, in_chain=True) for name in ("language", *CHAIN)),
        Classifier(ClassifierConfig(model_path=str(tables / "quality.bin"), keep=keep)),
        Decontaminate(DecontaminateConfig(index_path=str(tables / "tests.ngrams"))),
    ]


def barrier(mine: Path, folder: Path, count: int) -> None:
    """Wait until ``count`` processes have arrived."""
    Path(f"{mine}.{os.getpid()}").touch()
    end = time.monotonic() + TIMEOUT_SECONDS
    while len(list(folder.glob(f"{mine.name}.*"))) < count:
        if time.monotonic() > end:
            raise TimeoutError("a process of the memory bench timed out at the barrier")
        time.sleep(0.05)


def pages(smaps: str, tables: str) -> dict[str, float]:
    """Bytes by kind, from the text of a process's smaps."""
    result = dict.fromkeys(("private", "pss", "resident", "files", "tables", "tables_pss"), 0.0)
    is_table = False
    for line in smaps.splitlines():
        head = _HEAD.match(line)
        if head:
            is_table = head[1].startswith(tables)
            continue
        name, _, value = line.partition(":")
        size = 1024.0 * int(value.split()[0]) if value.endswith("kB") else 0.0
        result["private"] += size if name in ("Private_Clean", "Private_Dirty") else 0.0
        result["pss"] += size if name == "Pss" else 0.0
        result["resident"] += size if name == "Rss" else 0.0
        result["files"] += size if name == "Rss" else -size if name == "Anonymous" else 0.0
        result["tables"] += size if name == "Rss" and is_table else 0.0
        result["tables_pss"] += size if name == "Pss" and is_table else 0.0
    return result
