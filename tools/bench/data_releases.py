"""CPU time of data preparation beside that of an earlier release, for the same input.

Both checkouts do the same work at the same time on one core, with the packages of this environment. A shared
machine's speed changes by a fifth within seconds; this way both sides see the same changes.

    git worktree add ../earlier 3b8f824
    python -m tools.bench.data_releases ../earlier
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from tools.bench.data.extract import pages
from tools.bench.data.filters import CHAIN, quickstart_model
from tools.bench.data.frame import Bench, Work, comparison
from tools.bench.data.tokens import trained_tokenizer
from tools.lib.corpus import documents
from tools.lib.program import Row, machine, new_parser, report, work_folder

MIN_RATIO = 0.95
"""Required speed relative to the earlier release."""


def works(bench: Bench) -> dict[str, Work]:
    """Works to measure, by name; the earlier release has the same functions."""
    corpus = documents(bench.cache, count=2400)
    kwargs = {"path": str(corpus.path), "num_bytes": corpus.num_bytes}
    chain = {"names": ["language", *CHAIN], "model": str(quickstart_model(bench.cache))}
    out = {"folder": str(bench.folder / "out")}
    return {
        "JSONL read": Work("data.io", "read", kwargs),
        "JSONL write": Work("data.io", "write", kwargs),
        "FineWeb filter chain": Work("data.filters", "chain", {**kwargs, **chain}),
        "MinHash signatures": Work("data.minhash", "signatures", {**kwargs, **out}),
        "sentence deduplication": Work("data.dedup", "sentences", {**kwargs, **out}),
        "tokenisation": Work(
            "data.tokens",
            "job",
            {**kwargs, **out, "tokenizer": str(trained_tokenizer(bench.cache, corpus.path))},
        ),
        "extraction, best": Work("data.extract", "extract", {"path": str(pages(bench)), "extractor": "best"}),
    }


def measure_both(bench: Bench, work: Work, earlier: Path) -> tuple[dict[str, float], dict[str, float]]:
    """Metrics of this checkout and of the earlier one, which run at the same time."""
    folder = {"folder": str(bench.folder / "earlier")} if "folder" in work.arguments else {}
    with ThreadPoolExecutor(1) as pool:
        theirs = pool.submit(
            bench.measure, replace(work, arguments={**work.arguments, **folder}), checkout=earlier
        )
        return bench.measure(work), theirs.result()


def main() -> int:
    """Measure every work, print a table and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("earlier", type=Path, help="checkout of the earlier release")
    parser.add_argument("--rounds", type=int, default=5, help="runs of each (%(default)s)")
    parser.add_argument("--only", nargs="+", help="first words of the works to measure")
    parser.add_argument("--cache", default=".cache/bench-data", help="cache of inputs (%(default)s)")
    options = parser.parse_args()
    if not (options.earlier / "tools/bench").is_dir():
        parser.error(f"{options.earlier} is no checkout with tools/bench")
    print(machine())
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    rows: list[Row] = []
    with work_folder() as folder:
        bench = Bench(folder, Path(options.cache).absolute(), "", True, options.rounds)
        for name, work in works(bench).items():
            if options.only and not name.startswith(tuple(options.only)):
                continue
            pairs = [measure_both(bench, work, options.earlier.absolute()) for _ in range(options.rounds)]
            ours, earlier = map(list, zip(*pairs, strict=True))
            rows.append(comparison(name, ours, earlier, at_least=MIN_RATIO))
    return report("data_releases", rows, allow_empty=True)


if __name__ == "__main__":
    sys.exit(main())
