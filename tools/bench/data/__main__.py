"""CPU time of data preparation against datatrove and Dolma, on the same input.

Both run in turns, each in one process of its own, on the same documents; figures are of processor
seconds around the work itself (reading included where the peer includes it), without imports,
loading of models and first compilation. The area ``recipe`` measures whole commands instead.

    python -m tools.bench.data --peers PATH_TO_VENV           # datatrove==0.10.1, spacy, tokenizers<1
    python -m tools.bench.data --peers PATH_TO_VENV --quick   # small inputs; under ten minutes
    python -m tools.bench.data --only extract tokens          # some areas
    python -m tools.bench.data --only bloom --dolma PATH      # dolma==1.2.1
    python -m tools.bench.data --only encoders --tokenizers GPT2.json OTHER.json ...

Results:

The table gives MB of UTF-8 text per CPU second in one process, beside datatrove 0.10.1 (one run of
`python -m tools.bench.data --peers VENV --quick`, two busy Xeon cores).

    work                                                          tokenmill  datatrove  times
    sentence deduplication                                        5.7        0.09       61
    Bloom filter                                                  4.6        0.11       41
    decontamination                                               13         0.17       78
    tokenization                                                  29         0.97       30
    tokenization, with the package tokenizers as the peer         17         0.83       21
    HTML with trafilatura                                         2.9        1.5        1.9
    HTML with resiliparse, against the peer's trafilatura         15         1.4        11
    HTML with the extractor best, against the peer's trafilatura  2.7        1.2        2.2

On the Xeon, the area ``recipe`` measured the stages of `web` as the median of three rounds on 4,485 distinct
pages, or 300 MB of HTML. Of these, 1,603 pages (210 MB) are from the web, and the rest are Debian's manuals
of PostgreSQL, Django, SQLite and Python. Extraction takes 21 CPU seconds, the filters 8, the statistics 2,
training the tokenizer 2 and the rest 6. Decompression alone takes 0.6 with zlib-ng. Within these stages, no
single step takes a tenth of the time.

The Bloom filter of 13-grams within paragraphs handles 8.8 MB per CPU second, including writing, on the 31 MB
of text of the 4,485 pages (`python -m tools.bench.data --only bloom --dolma VENV`). That is 2.4 times as fast
as the deduper of Dolma 1.2.1 without its mixer. Of 51,968 paragraphs with at least 20 words, both programs
remove 1,448. Only tokenmill removes another 42, and only Dolma, which counts punctuation as words, another
134.
"""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

from tools.bench.data.frame import Bench
from tools.lib.program import Row, new_parser, report, work_folder
from tools.lib.runs import print_versions

AREAS = ("extract", "dedup", "tokens", "encoders", "recipe", "bloom")
"""Each is a module of this folder with a function ``rows(bench)``."""


def versions(python: str) -> str:
    """Package versions of the peer's environment."""
    if not python:
        return "not given: its rates and all ratios are left out"
    code = (
        "from importlib.metadata import version as v;"
        "names = ('datatrove', 'spacy', 'tokenizers', 'trafilatura', 'numpy');"
        "print(', '.join(n + ' ' + v(n) for n in names))"
    )
    done = subprocess.run([python, "-c", code], capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"--peers: {python} has no datatrove: {done.stderr.strip().splitlines()[-1:]}")
    return done.stdout.strip()


def main() -> int:
    """Measure every area, print a table and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("--peers", default="", help="virtual environment with datatrove")
    parser.add_argument("--quick", action="store_true", help="small inputs, one round")
    parser.add_argument("--only", nargs="+", choices=AREAS, default=AREAS, help="areas")
    parser.add_argument("--rounds", type=int, default=0, help="turns of each (default: 3, quick: 1)")
    parser.add_argument("--cache", default=".cache/bench-data", help="cache of inputs (%(default)s)")
    parser.add_argument("--crawl", type=Path, help="folder of WARC files for the areas recipe and bloom")
    parser.add_argument("--dolma", default="", help="virtual environment with dolma, for the area bloom")
    parser.add_argument(
        "--tokenizers", type=Path, nargs="+", default=(), help="files for the area encoders, GPT-2's first"
    )
    parser.add_argument("--texts", type=Path, help="JSON lines for the area encoders")
    options = parser.parse_args()
    python = str(Path(options.peers) / "bin/python") if options.peers else ""
    print_versions(f"peer: {versions(python)}")
    rows: list[Row] = []
    with work_folder() as folder:
        rounds = options.rounds or (1 if options.quick else 3)
        bench = Bench(
            folder,
            Path(options.cache).absolute(),
            python,
            options.quick,
            rounds,
            options.crawl,
            str(Path(options.dolma) / "bin/python") if options.dolma else "",
            options.tokenizers,
            options.texts,
        )
        for area in options.only:
            print(f"--- {area}", flush=True)
            rows += import_module(f"tools.bench.data.{area}").rows(bench)
    reached = [row["work"] for row in rows if row.get("aim_reached")]
    print(
        f"aims reached: {len(reached)} of {sum(bool(row.get('aim')) for row in rows)}: {', '.join(reached)}"
    )
    return report("data", rows)


if __name__ == "__main__":
    sys.exit(main())
