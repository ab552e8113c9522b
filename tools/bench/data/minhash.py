"""Speed of each MinHash stage against the peer's, and memory of clustering.

Signatures are made of real documents. Stages 2 and 3 work on synthetic signatures, since they show their cost
only at millions of documents. Stage 4 drops what the stages before it found in the same documents.
"""

import resource
import shutil
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from tools.bench.data.frame import Bench, Stopwatch, Work, comparison
from tools.lib.corpus import documents
from tools.lib.program import Row, new_row
from tools.lib.tasks import new_task, port

from tokenmill.data.dedup.drop import DuplicateFilterConfig
from tokenmill.data.dedup.minhash import (
    BucketsConfig,
    ClustersConfig,
    SignaturesConfig,
    run_buckets,
    run_clusters,
    run_filter,
    run_signatures,
)
from tokenmill.data.dedup.signatures import Band, Signatures, write_signatures
from tokenmill.data.dedup.tables import write_blocks
from tokenmill.run_folder.jobs.job import Task

NUM_BANDS, NUM_FILES = 14, 10
MAX_BYTES_PER_NODE = 24


def rows(bench: Bench) -> list[Row]:
    """Signatures, stages 2 and 3, memory per node, stage 4."""
    corpus = documents(bench.cache, count=1000 if bench.quick else 5000)
    kwargs = {"path": str(corpus.path), "num_bytes": corpus.num_bytes}
    first, last = (bench.pair("data.minhash", name, kwargs) for name in ("signatures", "stage_4"))
    return [
        bench.compare("MinHash signatures", *first, at_least=60, aim=150),
        stages_2_and_3(bench),
        memory(bench),
        bench.compare("MinHash stage 4: the filter", *last, at_least=1),
    ]


def stages_2_and_3(bench: Bench) -> Row:
    """Pairs and clusters of synthetic signatures; both sides must remove equally many documents."""
    num_records = 10**6 if bench.quick else 10**7
    folder = str(bench.folder / "synthetic")
    bench.measure(Work("data.minhash", "prepare", {"folder": folder, "num_records": num_records}))
    kwargs = {"folder": folder, "num_records": num_records}
    sides = (Work(module, "stages", kwargs) for module in ("data.minhash", "data.minhash_peer"))
    mine, theirs = bench.alternate(*sides)
    row = comparison(f"MinHash stages 2 and 3, {num_records:.0e} records", mine, theirs, at_least=15, aim=30)
    row["unit"] = "million records per CPU second"
    left = {figures["leaving"] for figures in [*mine, *theirs]}
    row["documents_leaving"] = sorted(left)
    row["ok"] = row["ok"] and len(left) == 1
    print(f"{'':<44} documents removed, ours and the peer's: {sorted(left)}")
    return row


def memory(bench: Bench) -> Row:
    """Peak of resident memory of stage 3 above what the process has before, per document in a pair."""
    num_nodes = 10**7
    folder = str(bench.folder / "nodes")
    bench.measure(Work("data.minhash", "prepare_nodes", {"folder": folder, "num_nodes": num_nodes}))
    figures = bench.measure(Work("data.minhash", "stage_3", {"folder": folder}))
    value = figures["added_bytes"] / num_nodes
    print(f"{'MinHash stage 3, memory':<44} {value:>9.2f} bytes a node, at most {MAX_BYTES_PER_NODE}")
    work, seconds = f"MinHash stage 3, memory at {num_nodes:.0e} nodes", round(figures["cpu_seconds"], 2)
    return new_row(work, value, "bytes a node", 2, at_most=MAX_BYTES_PER_NODE, peer=201, cpu_seconds=seconds)


def warm(folder: Path) -> None:
    """Empty a folder and compile every kernel, by a chain over two documents."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    path = folder / "warm.jsonl"
    line = '{"id": "a", "text": "one two three four five 6.5 ١٢ naïve\\n\\u2019s 中文 e\u0301t"}\n'
    path.write_text(line + line)
    done = chain(folder / "warm", path)
    assert done.counters.values["dedup/documents_out"] == 1


def chain(folder: Path, path: Path) -> Task:
    """All stages over one file; the last task."""
    first = new_task(folder / "1", documents=[path])
    run_signatures(SignaturesConfig(), first)
    third = stages_of(folder, port(first, "signatures"))
    last = new_task(folder / "4", documents=[path], clusters=port(third, "clusters"))
    run_filter(DuplicateFilterConfig(), last)
    return last


def stages_of(folder: Path, signatures: list[Path]) -> Task:
    """Stages 2 and 3; the last task."""
    second = new_task(folder / "2", signatures=signatures)
    run_buckets(BucketsConfig(memory_bytes=64_000_000), second)
    third = new_task(folder / "3", signatures=signatures, pairs=port(second, "pairs"))
    run_clusters(ClustersConfig(), third)
    return third


def signatures(path: str, num_bytes: int, folder: str) -> dict[str, float]:
    """Signatures of a file of documents."""
    warm(Path(folder))
    work = new_task(Path(folder) / "1", documents=[Path(path)])
    with Stopwatch() as watch:
        run_signatures(SignaturesConfig(), work)
    return watch.figures(num_bytes=num_bytes, documents=work.counters.values["signatures/documents"])


def stage_4(path: str, num_bytes: int, folder: str) -> dict[str, float]:
    """The filter, with the clusters of the same documents."""
    warm(Path(folder))
    first = new_task(Path(folder) / "1", documents=[Path(path)])
    run_signatures(SignaturesConfig(), first)
    third = stages_of(Path(folder), port(first, "signatures"))
    last = new_task(Path(folder) / "4", documents=[Path(path)], clusters=port(third, "clusters"))
    with Stopwatch() as watch:
        run_filter(DuplicateFilterConfig(), last)
    return watch.figures(num_bytes=num_bytes, leaving=third.counters.values["clusters/leaving"])


def synthetic(num_documents: int) -> NDArray[np.uint64]:
    """Band hashes [bands, documents]: two in five have near-duplicates, which agree in most bands."""
    rng = np.random.default_rng(4)
    hashes = rng.integers(1, 2**63, (NUM_BANDS, num_documents), np.uint64) * np.uint64(2)
    clusters = rng.integers(0, max(1, num_documents * 2 // 15), num_documents)
    joins = rng.random(num_documents) < 0.4
    for band in range(NUM_BANDS):
        shared = joins & (rng.random(num_documents) < 0.85)
        value = (clusters[shared].astype(np.uint64) + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)
        hashes[band, shared] = (value ^ np.uint64(band * 0x1234567)) | np.uint64(1)
    return hashes


def prepare(folder: str, num_records: int) -> dict[str, float]:
    """Synthetic signatures in our form and in the peer's: records of 8 numbers and a document."""
    hashes = synthetic(num_records // NUM_BANDS)
    for index, part in enumerate(np.array_split(hashes, NUM_FILES, axis=1)):
        write_ours(Path(folder) / "ours" / f"{index:05d}.table", part, index)
        for band in range(NUM_BANDS):
            write_peers(Path(folder) / f"signatures/bucket_{band:03d}/{index:05d}.minhash.sig", part[band])
    return Stopwatch().figures()


def write_ours(path: Path, hashes: NDArray[np.uint64], index: int) -> None:
    """Write signatures of documents whose keys are their indices."""
    path.parent.mkdir(parents=True, exist_ok=True)
    orders = [np.argsort(band, kind="stable") for band in hashes]
    bands = [
        Band(hashes=band[order], checks=band[order], numbers=order.astype(np.uint32))
        for band, order in zip(hashes, orders, strict=True)
    ]
    with path.open("wb") as file:
        write_signatures(file, signed(bands, hashes.shape[1], index))


def signed(bands: list[Band], count: int, index: int) -> Signatures:
    """Signatures with made-up facts about their documents."""
    keys = np.arange(count, dtype=np.uint64) + np.uint64(index << 40)
    mixed = keys * np.uint64(0xBF58476D1CE4E5B9)
    facts = np.stack([keys, np.zeros_like(keys), mixed ^ (mixed >> np.uint64(29)), mixed], axis=1)
    runs = np.array([[keys[0], keys[-1], count]], np.uint64)
    return Signatures(settings=1, bands=bands, documents=facts, runs=runs)


def write_peers(path: Path, hashes: NDArray[np.uint64]) -> None:
    """Records of the peer, sorted: eight numbers below its prime, made of one hash, and the document."""
    path.parent.mkdir(parents=True, exist_ok=True)
    fields: list[Any] = [(f"h{number}", "<u8") for number in range(8)]
    records = np.empty(len(hashes), np.dtype([*fields, ("document", "<u4")]))
    order = np.argsort(hashes, kind="stable")
    records["h0"] = hashes[order] >> np.uint64(3)
    for number in range(1, 8):
        records[f"h{number}"] = (hashes[order] * np.uint64(2 * number + 1)) >> np.uint64(3)
    records["document"] = order
    records.sort(order=records.dtype.names)
    records.tofile(path)


def stages(folder: str, num_records: int) -> dict[str, float]:
    """Stages 2 and 3 over synthetic signatures."""
    work = Path(folder) / "work"
    warm(work)
    files = sorted((Path(folder) / "ours").iterdir())
    with Stopwatch() as watch:
        done = stages_of(work, files)
    return watch.figures(num_bytes=num_records, leaving=done.counters.values["clusters/leaving"])


def prepare_nodes(folder: str, num_nodes: int) -> dict[str, float]:
    """Documents that are all in clusters, of three on average, with pairs that come twice."""
    rng = np.random.default_rng(5)
    Path(folder).mkdir(parents=True, exist_ok=True)
    empty = np.empty(0, np.uint64)
    band = Band(hashes=empty, checks=empty, numbers=empty.astype(np.uint32))
    with (Path(folder) / "signatures.table").open("wb") as file:
        write_signatures(file, signed([band], num_nodes, 0))
    clusters = rng.integers(0, num_nodes // 3, num_nodes)
    order = np.argsort(clusters, kind="stable")
    same = np.flatnonzero(clusters[order][1:] == clusters[order][:-1])
    pairs = np.stack([order[same], order[same + 1]], axis=1).astype(np.uint32)
    for name in ("a", "b"):
        with (Path(folder) / f"pairs-{name}.table").open("wb") as file:
            write_blocks(file, "pairs", [pairs], size=(len(pairs), 2), bits=32)
    return Stopwatch().figures(pairs=2 * len(pairs))


def stage_3(folder: str) -> dict[str, float]:
    """Clusters of prepared pairs, and the memory that they take above what was there before."""
    warm(Path(folder) / "work")
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    pairs: list[Path] = sorted(Path(folder).glob("pairs-*.table"))
    work = new_task(Path(folder) / "work", signatures=[Path(folder) / "signatures.table"], pairs=pairs)
    with Stopwatch() as watch:
        run_clusters(ClustersConfig(), work)
    figures = watch.figures(leaving=work.counters.values["clusters/leaving"])
    return figures | {"added_bytes": figures["peak_rss_bytes"] - before}
