"""Check that our trafilatura extractor gives exactly the text of unmodified trafilatura on real pages.

    python -m tools.compare.same_text  # the crawl, the other page types and the WARC files of other tools
    python -m tools.compare.same_text CRAWL/*.warc.gz --modes precision balanced

Ours runs in its extraction process, as in a job. This process never builds it, so the trafilatura that is
imported here is unmodified. To test a new release, first add it to `shortcuts.replacements.TESTED_RELEASES`.
"""

import logging
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import trafilatura
from fastwarc.warc import ArchiveIterator, WarcRecord, WarcRecordType
from tools.lib.extraction_pages import read_other_types
from tools.lib.program import Row, new_parser, new_row, report, shared_data

from tokenmill.data.extraction.shortcuts.replacements import TESTED_RELEASES
from tokenmill.data.extraction.worker import Worker
from tokenmill.data.text.encodings import decode_html

MODES = {"precision": {"precision", "tables"}, "balanced": {"tables"}, "no-tables": {"precision"}}
OTHER_ARCHIVES = (
    "allenai_*.warc.gz",
    "*aut__example.warc.gz",
    "*whirlwind.warc.gz",
    "iipc_*",
    "*iana.warc.gz",
)
"""The files of other tools that are intact and hold real pages."""


def is_page(record: WarcRecord) -> bool:
    """Return whether a response is HTML, or does not say what it is."""
    return record.is_http and "html" in (record.http_content_type or "text/html").lower()


def read_archives(paths: Sequence[Path]) -> Iterator[tuple[str, str]]:
    """Yield the URL and the HTML of each page in some WARC files."""
    for path in paths:
        with path.open("rb") as file:
            for record in filter(is_page, ArchiveIterator(file, record_types=WarcRecordType.response)):
                html = decode_html(record.reader.read(), record.http_charset)[0]
                yield record.headers["WARC-Target-URI"], html


def read_all_pages(data: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and the HTML of each real page of the test data."""
    yield from read_archives(sorted(data.glob("crawl-data/**/warc/*.warc.gz")))
    yield from ((page.id, page.html) for page in read_other_types(data))
    yield from read_archives(
        [path for pattern in OTHER_ARCHIVES for path in data.glob(f"warc_asis/{pattern}")]
    )


def extract_unmodified(html: str, options: set[str]) -> str:
    """Return trafilatura's text, or the name of its error as our extraction process reports it."""
    arguments: dict[str, Any] = {
        "favor_precision": "precision" in options,
        "include_tables": "tables" in options,
    }
    try:
        return trafilatura.extract(html, include_comments=False, deduplicate=False, **arguments) or ""
    except Exception as error:  # ours must fail on the same pages
        return f"error_{type(error).__name__}"


def compare(pages: Sequence[tuple[str, str]], mode: str) -> Row:
    """Print the name of each page whose texts differ, and return the row with their number."""
    num_different = 0
    num_with_text = 0
    own_seconds = 0.0
    started = time.thread_time()
    with Worker("trafilatura", frozenset(MODES[mode])) as worker:
        for name, html in pages:
            own = worker.extract_bytes(html.encode())
            own_seconds += own.cpu_seconds
            num_with_text += bool(own.text)
            if (own.reason or own.text) != extract_unmodified(html, MODES[mode]):
                print(f"{mode}: different text: {name}")
                num_different += 1
    print(f"{mode}: {own_seconds:.1f} CPU seconds, and {time.thread_time() - started:.1f} unmodified")
    work = f"{mode}: different texts among {len(pages)} pages, of which {num_with_text} have text"
    return new_row(work, num_different, "pages", ok=num_with_text > 0 and not num_different)


def main() -> int:
    """Compare the texts in each mode."""
    parser = new_parser(__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="WARC files; without any, all real pages")
    parser.add_argument(
        "--modes", nargs="+", choices=MODES, default=["precision"], help="FineWeb's is precision"
    )
    options = parser.parse_args()
    logging.getLogger("trafilatura").setLevel(logging.CRITICAL)
    if trafilatura.__version__ not in TESTED_RELEASES:
        parser.error(
            f"trafilatura {trafilatura.__version__} runs without our shortcuts, so it would be compared with "
            "itself; add it to TESTED_RELEASES in src/tokenmill/data/extraction/shortcuts/replacements.py"
        )
    print(f"trafilatura {trafilatura.__version__}")
    pages = list(read_archives(options.files) if options.files else read_all_pages(shared_data()))
    return report("same_text", [compare(pages, mode) for mode in options.modes], table=True)


if __name__ == "__main__":
    sys.exit(main())
