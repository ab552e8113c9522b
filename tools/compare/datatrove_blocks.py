"""Compare the blocks that `tokenmill datatrove` speeds up with their stock form, and time FineWeb's filters.

    python -m tools.compare.datatrove_blocks --peer PEER/bin/python  # datatrove[processing], spacy
    python -m tools.compare.datatrove_blocks --peer PEER/bin/python --any-release  # one not in COMPARED

Words, sentences, documents, reasons, statistics, files and errors must all be equal, on real pages and on
generated texts. The time is that of the CPU, from an empty cache, after spaCy is loaded.
"""

import argparse
import importlib.metadata
import json
import lzma
import os
import random
import sys
import time
from collections.abc import Callable
from itertools import zip_longest
from typing import Any

from tools.lib import datatrove_blocks as blocks
from tools.lib.program import ROOT, Row, new_parser, new_row, report, shared_data, timed_row, work_folder

from tokenmill.data.datatrove_blocks import _SOURCES, COMPARED, _digest_source

MIN_SPEEDUP = 8


def compare(work: str, observe: Callable[..., list[Any]], *arguments: Any) -> Row:
    """Count the observations in which the two forms differ, and print the first ones."""
    pairs = list(zip_longest(*blocks.observe_both(observe, *arguments)))
    different = [(stock, fast) for stock, fast in pairs if stock != fast]
    for stock, fast in different[:3]:
        print(f"{work}\n  stock: {stock!a:.600}\n  fast:  {fast!a:.600}")
    return new_row(work, len(different), f"differences in {len(pairs)}", at_most=0)


def compare_fineweb(texts: list[str]) -> list[Row]:
    """Compare and time FineWeb's four filters as one pipeline."""
    seconds = {}

    def observe(*, fast: bool) -> list[Any]:
        blocks.observe_splitter(["Load spaCy."], fast=fast)
        options = {"C4QualityFilter": {"filter_no_terminal_punct": False}}
        steps = [blocks.build("filters", name, fast=fast, **options.get(name, {})) for name in blocks.FILTERS]
        documents = blocks.build_documents(texts)
        start = time.process_time()
        for step in steps:
            documents = step.run(documents)
        kept = list(documents)
        seconds[fast] = time.process_time() - start
        return [*kept, *(step.stats.stats.to_dict() for step in steps)]

    equality = compare("FineWeb's filters, kept pages and statistics", observe)
    work = f"FineWeb's filters on {len(texts)} pages"
    ratio = round(seconds[False] / seconds[True], 1)
    return [
        equality,
        timed_row(
            work, seconds[True], "CPU s", 2, peer=round(seconds[False], 2), ratio=ratio, at_least=MIN_SPEEDUP
        ),
    ]


def compare_pages(options: argparse.Namespace, rng: random.Random) -> list[Row]:
    """Compare on the main texts of real pages, and on their markup."""
    with lzma.open(options.input, "rt", encoding="utf-8") as file:
        pages = [page for page in map(json.loads, file) if page["gold"]]
    pages = rng.sample(pages, min(options.pages, len(pages)))
    texts = [page["gold"] for page in pages]
    rows = compare_fineweb(texts)
    rows.append(compare("splitting of pages", blocks.observe_splitter, texts))
    markup = [page["html_latin1"][-2000:] for page in pages[::4]]
    rows.append(compare("splitting of HTML", blocks.observe_splitter, markup))
    with work_folder() as folder:
        return [*rows, compare("files of all blocks", blocks.observe_files, texts[::10], folder)]


def compare_generated(count: int, rng: random.Random) -> list[Row]:
    """Compare on odd texts, with odd options."""
    texts = blocks.generate_texts(count, rng)
    special = [f"{word} {word}. {word}{rng.choice(',:;?!)')}" for word in blocks.list_special_words()]
    cases = [
        (name, blocks.choose_options(name, rng), rng.sample(blocks.EDGES, 3) + rng.sample(texts, 10))
        for name in blocks.FILTERS * (count // 50)
    ]

    def observe(*, fast: bool) -> list[Any]:
        return [seen for case in cases for seen in blocks.observe_filter(*case, fast=fast)]

    return [
        compare("splitting of odd texts", blocks.observe_splitter, texts + special),
        compare(f"filters with {len(cases)} sets of options", observe),
    ]


def main() -> int:
    """Run the comparisons with the peer's Python."""
    parser = new_parser(__doc__)
    parser.add_argument("--peer", help="a Python that has datatrove; default: this one")
    parser.add_argument("--input", default=shared_data() / "page_types/pages.jsonl.xz", help="real pages")
    parser.add_argument("--pages", type=int, default=400, help="number of real pages: %(default)s")
    parser.add_argument("--generated", type=int, default=5000, help="number of odd texts: %(default)s")
    parser.add_argument("--seed", type=int, default=0, help="%(default)s")
    parser.add_argument("--any-release", action="store_true", help="admit releases that were not compared")
    options = parser.parse_args()
    if options.peer:
        command = [options.peer, "-m", "tools.compare.datatrove_blocks", *sys.argv[1:], "--peer="]
        # The peer need not have tokenmill.
        paths = filter(None, [str(ROOT / "src"), os.environ.get("PYTHONPATH")])
        os.execvpe(options.peer, command, os.environ | {"PYTHONPATH": os.pathsep.join(paths)})  # noqa: S606
    releases = {package: (importlib.metadata.version(package),) for package in COMPARED}
    print(", ".join(f"{package} {version}" for package, (version,) in releases.items()))
    if options.any_release:
        COMPARED.update(releases)
        _SOURCES.update({module: (_digest_source(module),) for module in _SOURCES})
        print(f"digests of the sources: {_SOURCES}")
    importlib.import_module("loguru").logger.disable("datatrove")
    rng = random.Random(options.seed)
    rows = compare_pages(options, rng) if options.pages else []
    return report("datatrove_blocks", rows + compare_generated(options.generated, rng), table=True)


if __name__ == "__main__":
    sys.exit(main())
