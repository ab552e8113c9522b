"""datatrove's Trafilatura block, its process included, for tools.bench.data; runs with the peer's Python."""

from importlib import import_module
from typing import Any

from tools.bench.data.extract_timing import measure


def trafilatura(path: str, num_neighbours: int = 0) -> dict[str, Any]:
    """Extract pages as the FineWeb recipe does, beside other processes that are busy."""
    return measure(path, lambda pages: {"lost": _run(pages)}, num_neighbours)


def _run(pages: list[tuple[str, str]]) -> int:
    """Number of pages lost to timeouts or errors."""
    block = import_module("datatrove.pipeline.extractors").Trafilatura(favour_precision=True)
    page_type = import_module("datatrove.data").Document
    for _ in block.run(page_type(id=name, text=html) for name, html in pages):
        pass
    counts = {name: metric.total for name, metric in block.stats.stats.items()}
    return int(sum(counts.get(name, 0) for name in ("timeout", "broken_process", "clean_error")))
