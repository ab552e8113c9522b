"""Extraction speed against the peer's block, child process included, and pages lost under CPU load.

Both extract the same pages, which are in memory. CPU seconds are those of the measuring process and of
the one that extracts, less what starting it and extracting one small page takes.
"""

import gzip
import hashlib
import heapq
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tools.bench.data.extract_timing import measure
from tools.bench.data.frame import Bench, Work
from tools.lib.corpus import quickstart_pages
from tools.lib.program import Row, shared_data, timed_row
from tools.lib.tasks import piece_of

from tokenmill.data.document import Document
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.readers import read_documents

NUM_PAGES, NUM_PAGES_QUICK = 400, 120
NUM_NEIGHBOURS = 8
"""Busy processes that compete with the extraction."""
MAX_MILLISECONDS = 40.0
MIN_RATIO_BEST = 1.0
"""`best` may take as long as the peer's trafilatura, although it runs several extractors."""


def rows(bench: Bench) -> list[Row]:
    """Trafilatura, resiliparse, best, and what a busy machine changes."""
    kwargs = {"path": str(pages(bench))}
    peer = Work("data.extract_peer", "trafilatura", kwargs)

    def ours(extractor: str, **more: Any) -> Work:
        return Work("data.extract", "extract", {**kwargs, "extractor": extractor, **more})

    return [
        bench.compare(
            "trafilatura, favouring precision, in its process", ours("trafilatura"), peer, at_least=1
        ),
        bench.compare("resiliparse, against the peer's trafilatura", ours("resiliparse"), peer, at_least=8),
        bench.compare("best, against the peer's trafilatura", ours("best"), peer, at_least=MIN_RATIO_BEST),
        cost_of_best(bench, ours("best")),
        lost_to_load(bench, ours("trafilatura"), ours("trafilatura", num_neighbours=NUM_NEIGHBOURS), peer),
    ]


def pages(bench: Bench) -> Path:
    """A file of pages: from the crawl if real data is available, else from the quickstart."""
    shared = shared_data()
    path = bench.folder / "pages.jsonl.gz"
    sample = heapq.nsmallest(
        NUM_PAGES_QUICK if bench.quick else NUM_PAGES,
        read_crawl(shared if shared.is_dir() else quickstart_pages(bench.cache)),
        key=lambda item: hashlib.sha256(item.id.encode()).digest(),
    )
    with gzip.open(path, "wt", encoding="utf-8", compresslevel=1) as file:
        for page in sample:
            file.write(json.dumps({"id": page.id, "html": page.text}) + "\n")
    return path


def read_crawl(folder: Path) -> Iterator[Document]:
    """Pages of all web archives in a folder that may be a crawl's."""
    root = folder / "crawl-data" if (folder / "crawl-data").is_dir() else folder
    for index, path in enumerate(sorted(root.glob("**/*.warc.gz"))):
        yield from read_documents([piece_of(path, index)])


def extract(path: str, extractor: Any, num_neighbours: int = 0) -> dict[str, Any]:
    """Extract pages with our block, beside other processes that are busy."""

    def run(some: list[tuple[str, str]]) -> dict[str, Any]:
        block = Extract(ExtractConfig(extractor=extractor))
        digest, lost = hashlib.sha256(), 0

        def on_drop(document: Document, name: str, reason: str) -> None:
            nonlocal lost
            lost += reason != "no_text"

        block.on_drop = on_drop
        for document in block.run(Document(id=name, text=html) for name, html in some):
            digest.update(f"{document.id}\n{document.text}\n".encode())
        return {"lost": lost, "digest": digest.hexdigest()}

    return measure(path, run, num_neighbours)


def cost_of_best(bench: Bench, ours: Work) -> Row:
    """CPU time per page of the extractor ``best``."""
    figures = [bench.measure(ours) for _ in range(bench.rounds)]
    costs = sorted(item["cpu_seconds"] / item["documents"] * 1e3 for item in figures)
    value = costs[len(costs) // 2]
    print(f"{'best: what several agree on':<44} {value:>9.2f} ms of CPU a page", flush=True)
    spread = [round(costs[0], 2), round(costs[-1], 2)]
    return timed_row("best, CPU a page", value, "ms", 2, spread=spread, at_most=MAX_MILLISECONDS)


def lost_to_load(bench: Bench, quiet: Work, busy: Work, peer: Work) -> Row:
    """Pages lost to timeouts or errors while other processes keep the CPUs busy."""
    idle, loaded = bench.measure(quiet), bench.measure(busy)
    same = idle["digest"] == loaded["digest"]
    row: Row = {
        "work": f"pages lost beside {NUM_NEIGHBOURS} busy processes",
        "value": loaded["lost"],
        "unit": f"pages of {int(loaded['documents'])}",
        "same_texts": same,
        "wall_seconds": [round(idle["wall_seconds"], 1), round(loaded["wall_seconds"], 1)],
        "at_most": 0,
        "ok": loaded["lost"] == 0 and same,
    }
    verdict = "equal" if same else "DIFFERENT"
    text = f"{row['work']:<44} {int(loaded['lost'])} of {int(loaded['documents'])}, texts {verdict}"
    if bench.peer_python:
        arguments = {**peer.arguments, "num_neighbours": NUM_NEIGHBOURS}
        theirs = bench.measure(Work(peer.module, peer.function, arguments), python=bench.peer_python)
        row["peer"] = theirs["lost"]
        text += f"; the peer lost {int(theirs['lost'])}"
    print(text, flush=True)
    return row
