"""The rows of `fineweb` against FineWeb's pipeline in datatrove, in the published order and language first.

A marginal time is that of 642 real pages minus that of their first ten, per GB of decompressed WARC files.
Each side runs one task at a time. The two sides have different releases of trafilatura, so they keep only
nearly the same pages.
"""

import gzip
import statistics
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import orjson
import zstandard
from tools.bench.data.crawl import crawled_pages
from tools.lib.meter import ONE_THREAD
from tools.lib.program import TOOLS, Row, new_row, timed_row

if TYPE_CHECKING:
    from tools.bench.commands.__main__ import Bench, Command

LARGE_FILES = "crawl-[0-3].warc.gz"
NUM_TINY_PAGES = 10
PEER = "datatrove"
DEFAULT = "fineweb"
LANGUAGE_FIRST = "fineweb --language-first"
LIMITS_AND_AIMS = {DEFAULT: (0.42, 0.25), LANGUAGE_FIRST: (0.33, 0.17)}
MIN_KEPT_SHARE = 0.99
"""The share of the default order's documents that must remain when the language is tested first."""
MAX_COUNT_DIFFERENCE = 0.1


def build_command(bench: "Bench", side: str, files: Sequence[Path]) -> "Command":
    """Return the command with which one side turns WARC files into tokens."""
    if side == PEER:
        script = [bench.options.datatrove.absolute(), TOOLS / "bench/headlines/crawl_peer.py"]
        return ["env", *ONE_THREAD, *script, bench.out, bench.language_model, bench.tokenizer, *files]
    flags = ["--run-dir", bench.out, "--executor", "local", "--tokenizer", bench.tokenizer]
    flags += ["--language-model", bench.language_model, *(f"--data={path}" for path in files)]
    return ["env", *ONE_THREAD, *bench.tokenmill("run", *side.split(), *flags)]


def read_kept(out: Path, side: str) -> set[tuple[str, str]]:
    """Return the id and the text of each document that a side has kept."""
    if side == PEER:
        contents = [gzip.decompress(path.read_bytes()) for path in out.glob("clean/*.jsonl.gz")]
    else:
        contents = []
        for path in out.glob("latest/clean/documents/*.jsonl.zst"):
            with zstandard.ZstdDecompressor().stream_reader(
                path.read_bytes(), read_across_frames=True
            ) as file:
                contents.append(file.read())
    rows = (orjson.loads(line) for content in contents for line in content.splitlines())
    return {(row["id"], row["text"]) for row in rows if "text" in row}


def count_gigabytes(files: Sequence[Path]) -> float:
    """Return the size of some WARC files after decompression."""
    return sum(len(gzip.decompress(path.read_bytes())) for path in files) / 1e9


def compare_fineweb(bench: "Bench") -> Iterator[Row]:
    """Yield the rows of marginal time, memory and kept documents."""
    large = sorted(bench.work.glob(LARGE_FILES))
    tiny = [bench.work / "ten-pages.warc.gz"]
    tiny[0].write_bytes(b"".join(page.records for page in islice(crawled_pages(large[0]), NUM_TINY_PAGES)))
    sides = (PEER, *LIMITS_AND_AIMS)
    bench.measure(bench.tokenmill("compile", "fineweb", "web"))  # `web` has the kernels of `page_language`
    for side in (PEER, LANGUAGE_FIRST):  # warm the caches
        bench.measure(build_command(bench, side, tiny))

    tiny_times: dict[str, list[float]] = {side: [] for side in sides}
    large_times: dict[str, list[float]] = {side: [] for side in sides}
    kept = {}
    memory_rows = {}
    for _ in range(bench.options.rounds):
        for side in sides:
            tiny_times[side].append(bench.measure(build_command(bench, side, tiny)))
            large_times[side].append(bench.measure(build_command(bench, side, large)))
            kept[side] = read_kept(bench.out, side)
            memory_rows[side] = bench.memory_row(side)

    gigabytes = count_gigabytes(large) - count_gigabytes(tiny)
    costs = {
        side: (statistics.median(large_times[side]) - statistics.median(tiny_times[side])) / gigabytes
        for side in sides
    }
    for side, (limit, aim) in LIMITS_AND_AIMS.items():
        fields = {"peer": round(costs[PEER], 1), "ratio": round(costs[side] / costs[PEER], 3), "aim": aim}
        yield timed_row(f"{side}, marginal", costs[side], "CPU seconds per GB", 1, at_most=limit, **fields)
        yield memory_rows[side]
    yield from compare_kept(kept)


def compare_kept(kept: dict[str, set[tuple[str, str]]]) -> Iterator[Row]:
    """Yield the rows that show that all sides have done the same work."""
    num_default = len(kept[DEFAULT])
    yield new_row(
        f"{DEFAULT}, kept",
        num_default,
        "documents",
        peer=len(kept[PEER]),
        ratio=round(num_default / len(kept[PEER]), 3),
        at_least=1 - MAX_COUNT_DIFFERENCE,
        at_most=1 + MAX_COUNT_DIFFERENCE,
    )
    num_equal = len(kept[LANGUAGE_FIRST] & kept[DEFAULT])
    yield new_row(
        f"{LANGUAGE_FIRST}, kept with the same text as in the default order",
        num_equal,
        "documents",
        peer=num_default,
        ratio=round(num_equal / max(num_default, len(kept[LANGUAGE_FIRST])), 3),
        at_least=MIN_KEPT_SHARE,
    )
