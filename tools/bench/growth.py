"""Time and memory on awkward input: four times as much takes about four times as long, not sixteen."""

import functools
import resource
import sys
import time
import timeit
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
from tools.lib.program import Row, new_parser, new_row, report, work_folder

from tokenmill.data.extraction.article import article
from tokenmill.data.extraction.fast.text import main_text
from tokenmill.data.url_lists import open_list, write_list
from tokenmill.data.words.rules import split_chunk

MAX_RATIO = 8
"""Between linear and quadratic growth."""
UNITS = ("!", "a.", "(a)", "x:", "-", "a@", "é", "\U0001f600")
PARAGRAPH = "<p>The old bridge over the river was closed on Monday, after engineers found cracks in it.</p>"
MARKUP = (
    *(
        PARAGRAPH,
        "<div>a",
        "<b></p>",
        "<li><i>a",
        "<a href=x><div>a</a>",
        "<td>a<td>b<tr>",
        "<table><tr><td>a",
    ),
    *("<p a=b ", "<!-- >", "<script></", "<pre>a\n<br>", "&&amp", "<", "word, "),
    *(
        "<math>",
        "<math><mi>x</math>",
        "<script type=math/tex>x</script>",
        "<img class=tex alt=x>",
        "<script><!--",
    ),
    *("a<sup>1", "<code>`</code>", "<p>a<i hidden>b", f"<ol><li>{PARAGRAPH}", "<br>&nbsp;&nbsp;a = b"),
    f"<table><tr><td rowspan=0>{PARAGRAPH}<td>a<tr><td>b",
)
NUM_DOMAINS = 4_500_000


def growth(work: str, function: Callable[[str], object], unit: str, count: int) -> Row:
    """CPU time of ``4 * count`` repetitions of a text, beside that of ``count``."""
    short, long = (
        min(timeit.repeat(functools.partial(function, unit * n), timer=time.process_time, number=1, repeat=3))
        for n in (count, 4 * count)
    )
    return new_row(work, long, "s", 4, peer=round(short, 4), ratio=round(long / short, 1), at_most=MAX_RATIO)


def times() -> Iterator[Row]:
    """Rows of the extractor and of the word splitter."""
    yield growth("article of many paragraphs", lambda text: article(f"<div>{text}</div>"), PARAGRAPH, 1500)
    for unit in MARKUP:
        yield growth(f"fast extraction of {unit[:24]!r}", main_text, unit, 10_000)
    for unit in UNITS:
        yield growth(f"words of {unit!r} without spaces", split_chunk, unit, 50_000 // len(unit))


def resident_bytes() -> int:
    """Memory of this process that no file backs."""
    _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_text().split())
    return (resident - shared) * resource.getpagesize()


def list_memory(folder: Path) -> Row:
    """Memory of an open list of domains, beside the size of its file."""
    hashes = np.sort(np.random.default_rng(1).integers(0, 2**64, NUM_DOMAINS, np.uint64, endpoint=False))
    path = folder / "urls.list"
    with path.open("wb") as file:
        write_list(file, {"domains": hashes, "urls": hashes[:0]}, {})
    before, size = resident_bytes(), path.stat().st_size
    found = open_list(str(path))
    assert not any(found.holds("domains", f"site{index}.example") for index in range(1000))
    taken = resident_bytes() - before
    work = f"an open list of {NUM_DOMAINS:,} domains"
    return new_row(
        work, taken / 1e6, "MB", 1, peer=round(size / 1e6), ratio=round(taken / size, 2), at_most=0.1
    )


def main() -> int:
    """Measure, and print the rows."""
    new_parser(__doc__).parse_args()
    with work_folder() as folder:
        return report("growth", [*times(), list_memory(folder)], table=True)


if __name__ == "__main__":
    sys.exit(main())
