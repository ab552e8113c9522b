"""Memory and time of the jobs that see a whole corpus, at one size and at ten times that.

Statistics by domain, MinHash clusters and the merge of tokens, on synthetic input, each in a new process. No
task's memory may double; a task that writes one merged shard may not take twice as long.
"""

import json
import multiprocessing
import os
import random
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from tools.lib.program import Row, new_parser, new_row, peak_bytes, report, work_folder
from tools.lib.tasks import new_task, port

from tokenmill.data.dedup.clusters import ClustersConfig, run_clusters
from tokenmill.data.dedup.signatures import Band, Signatures, write_signatures
from tokenmill.data.dedup.tables import write_blocks
from tokenmill.data.stats import collect
from tokenmill.data.stats.shard_tallies import ShardValues
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens import merge
from tokenmill.tokens.shards import ShardOutput

MAX_MEMORY_RATIO, MAX_TIME_RATIO = 2, 20
"""Time: between linear and quadratic growth."""
FILE_DOCUMENTS, FILE_DOMAINS, NUM_BANDS = 1_000_000, 1000, 4
SHARD_TOKENS, DOCUMENT_TOKENS = 100_000_000, 700
Entry = Callable[[Any, Task], None]
Figures = dict[str, tuple[float, float]]
"""Job -> CPU seconds and peak bytes."""


def call(
    entry: Entry, config: Any, folder: Path, inputs: Mapping[str, Sequence[Path]]
) -> tuple[list[dict[str, Any]], float, int]:
    """Outputs, CPU seconds and peak memory of an entry, as the first of many tasks."""
    task, start = replace(new_task(folder, **inputs), num_shards=10**9), time.process_time()
    entry(config, task)
    return task.outputs, time.process_time() - start, peak_bytes()


def measured(
    entry: Entry, config: Any, folder: Path, **inputs: Sequence[Path]
) -> tuple[Task, tuple[float, float]]:
    """A finished task, and the CPU seconds and peak bytes of its process."""
    task = new_task(folder)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        task.outputs, seconds, peak = pool.apply(call, (entry, config, folder, inputs))
    return task, (seconds, peak)


def measures(folder: Path, num_domains: int) -> Figures:
    """One shard in which every document has its own domain."""
    chance = random.Random(0)
    words = ["".join(chance.choices("abcdefghij", k=chance.randint(2, 9))) for _ in range(2000)]
    with (folder / "documents.jsonl").open("w") as file:
        for number in range(num_domains):
            text = " ".join(chance.choices(words, k=chance.randint(20, 60)))
            print(
                json.dumps({"id": str(number), "url": f"http://site{number}.example/", "text": text}),
                file=file,
            )
    config = collect.StatisticsConfig()
    return {"measures": measured(collect.run, config, folder, documents=[folder / "documents.jsonl"])[1]}


def summary(folder: Path, num_domains: int) -> Figures:
    """Shards of which no two share a domain."""
    paths = [folder / f"{index}.tallies" for index in range(num_domains // FILE_DOMAINS)]
    for index, path in enumerate(paths):
        values = ShardValues(["all", "domain"])
        for number in range(FILE_DOMAINS):
            values.add({"all": "all", "domain": f"site{index}-{number}.example"}, {"words": float(number)})
        with path.open("wb") as file:
            values.write(file, FILE_DOMAINS)
    return {"summary": measured(collect.run_merge, collect.SummaryConfig(), folder, tallies=paths)[1]}


def clusters(folder: Path, num_documents: int) -> Figures:
    """Three documents in ten are paired with a random earlier one, in most of the bands."""
    chance, none = np.random.default_rng(0), np.empty(0, np.uint64)
    signatures, pairs = list[Path](), list[Path]()
    for first in range(0, num_documents, FILE_DOCUMENTS):
        facts = chance.integers(0, 2**63, (FILE_DOCUMENTS, 4), np.uint64)
        facts[:, 0] = first + np.arange(FILE_DOCUMENTS)
        runs = np.array([[first, first + FILE_DOCUMENTS - 1, FILE_DOCUMENTS]], np.uint64)
        bands = [Band(hashes=none, checks=none, numbers=none)]
        signatures.append(folder / f"signatures-{first}.table")
        with signatures[-1].open("wb") as file:
            write_signatures(file, Signatures(settings=1, bands=bands, documents=facts, runs=runs))
        later = 1 + first + np.flatnonzero(chance.random(FILE_DOCUMENTS - 1) < 0.3)
        rows = np.stack([chance.integers(0, later), later], axis=1)
        blocks = [rows[chance.random(len(rows)) < 0.8] for _ in range(NUM_BANDS)]
        pairs.append(folder / f"pairs-{first}.table")
        with pairs[-1].open("wb") as file:
            write_blocks(file, "pairs", blocks, size=(sum(map(len, blocks)), 2), bits=32)
    return {
        "clusters": measured(run_clusters, ClustersConfig(), folder, signatures=signatures, pairs=pairs)[1]
    }


def tokens(folder: Path, num_tokens: int) -> Figures:
    """Hard links to one shard; the merge writes one output."""
    paths = [folder / f"{index:05d}.tokens" for index in range(num_tokens // SHARD_TOKENS)]
    ends = np.arange(1, SHARD_TOKENS // DOCUMENT_TOKENS + 1) * DOCUMENT_TOKENS
    with paths[0].open("wb") as file:
        output = ShardOutput(file, vocab_size=1000, tokenizer_sha256="ab" * 32, end_id=0)
        output.add(np.zeros(ends[-1], np.uint16), ends)
        output.close()
    for path in paths[1:]:
        os.link(paths[0], path)
    config = merge.ShardMergeConfig(order="order", target_tokens=SHARD_TOKENS)
    chunks, first = measured(merge.run_chunks, config, folder, tokens=paths)
    order, second = measured(merge.run_order, config, folder, chunks=port(chunks, "chunks"))
    _, third = measured(merge.run, config, folder, tokens=paths, order=port(order, "order"))
    return {"chunks": first, "order": second, "merge": third}


WORKS: dict[str, tuple[Callable[[Path, int], Figures], int, str]] = {
    "measures": (measures, 1000, "domains"),
    "summary": (summary, 50_000, "domains"),
    "clusters": (clusters, 2_000_000, "documents"),
    "tokens": (tokens, 2_000_000_000, "tokens"),
}


def rows_of(name: str, times: int, folder: Path) -> Iterator[Row]:
    """Memory and time of each job at ten times the size, beside those at the size."""
    work, size, unit = WORKS[name]
    size, figures = times * size, []
    for factor in (1, 10):
        (folder / name).mkdir()
        figures.append(work(folder / name, factor * size))
        shutil.rmtree(folder / name)
    for job, (seconds, peak) in figures[1].items():
        title, (short, low) = f"{job}, {10 * size:,} {unit}", figures[0][job]
        ratio, limit = round(peak / low, 2), MAX_MEMORY_RATIO
        yield new_row(
            f"{title}: memory", peak / 1e6, "MB", 0, peer=round(low / 1e6), ratio=ratio, at_most=limit
        )
        ratio, limit = round(seconds / short, 1), 2 if job == "merge" else MAX_TIME_RATIO
        yield new_row(f"{title}: CPU time", seconds, "s", 2, peer=round(short, 2), ratio=ratio, at_most=limit)


def main() -> int:
    """Measure, and print the rows."""
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=list(WORKS), action="append", help="measure just this; repeatable")
    parser.add_argument("--times", type=int, default=1, help="multiply both sizes")
    options = parser.parse_args()
    with work_folder() as folder:
        rows = [row for name in options.only or WORKS for row in rows_of(name, options.times, folder)]
    return report("corpus_size", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
