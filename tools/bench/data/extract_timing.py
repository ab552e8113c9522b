"""Timing of an extractor and its child process, for our side and the peer's."""

import gzip
import json
import multiprocessing
import resource
from collections.abc import Callable
from typing import Any

from tools.bench.data.frame import Stopwatch

Pages = list[tuple[str, str]]
"""Ids and HTML."""
Extractor = Callable[[Pages], dict[str, Any]]
"""Extracts pages, ends its child process, and returns further metrics."""
SMALL = [("small", f"<html><body><p>{'The words of a page, one after the other. ' * 20}</p></body></html>")]


def measure(path: str, run: Extractor, num_neighbours: int) -> dict[str, Any]:
    """Metrics of extracting a file of pages beside busy processes, less the CPU time of one small page."""
    with gzip.open(path, "rt", encoding="utf-8") as file:
        pages = [(value["id"], value["html"]) for value in map(json.loads, file)]
    context = multiprocessing.get_context("spawn")
    neighbours = [context.Process(target=_spin, daemon=True) for _ in range(num_neighbours)]
    for process in neighbours:
        process.start()
    try:
        run(SMALL)
        base, metrics = _time(run, SMALL), _time(run, pages)
    finally:
        for process in neighbours:
            process.kill()
            process.join()
    return metrics | {"cpu_seconds": metrics["cpu_seconds"] - base["cpu_seconds"]}


def _time(run: Extractor, pages: Pages) -> dict[str, Any]:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with Stopwatch() as watch:
        more = run(pages)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    watch.cpu_seconds += after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    num_bytes = sum(len(html.encode("utf-8", "replace")) for _, html in pages)
    return watch.figures(num_bytes=num_bytes, documents=len(pages), **more)


def _spin() -> None:
    number = 0
    while True:
        number = (number * 1103515245 + 12345) % (1 << 31)
