"""Compare the decisions and texts of the recipe dclm's job ``filter`` with those of DCLM's own functions.

    python -m tools.compare.dclm --dclm FOLDER [--peer PEER/bin/python]

FOLDER is a checkout of github.com/mlfoundations/dclm; the peer needs resiliparse and what its mappers import.
Both sides get the same HTML, the real pages of the shared data, and lid.176.ftz. The blocklists of URLs are
left out on both sides.
"""

import argparse
import io
import json
import lzma
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fastwarc.warc import ArchiveIterator, WarcRecordType
from resiliparse.parse.encoding import bytes_to_str, detect_encoding
from tools.lib.program import TOOLS, Row, new_parser, new_row, report, shared_data

from tokenmill import recipes
from tokenmill.config.values import Place, build
from tokenmill.data.builtin_blocks import BLOCKS
from tokenmill.data.document import Document
from tokenmill.data.filters.url import UrlConfig
from tokenmill.data.pipeline import PipelineConfig

MIN_AGREEMENT = 0.98


def read_pages(shared: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the URL and the bytes of each page."""
    with lzma.open(shared / "page_types/pages.jsonl.xz") as lines:
        for page in map(json.loads, lines):
            yield page["url"] or page["id"], page["html_latin1"].encode("latin-1")
    for path in sorted(shared.glob("crawl-data/**/*.warc.gz")):
        for record in ArchiveIterator(io.BytesIO(path.read_bytes()), record_types=WarcRecordType.response):
            if record.http_content_type == "text/html":
                yield record.headers["WARC-Target-URI"], record.reader.read()


def our_texts(pages: dict[str, str], model: Path) -> dict[str, str]:
    """Return the text of each page that the recipe's blocks keep, by its URL."""
    inputs = [f"inputs.{name}={model}" for name in ("crawl", "language_model", "classifier")]
    job = next(
        job for job in recipes.load_recipe("dclm", inputs, need_inputs=False).jobs if job.name == "filter"
    )
    documents: Iterator[Document] = (Document(id=url, text=html) for url, html in pages.items())
    for block in build(PipelineConfig, job.config, Place("dclm")).blocks:
        if not isinstance(block, UrlConfig):
            documents = BLOCKS[type(block)](block).run(documents)
    return {document.id: document.text for document in documents}


def peer_results(options: argparse.Namespace, pages: dict[str, str], model: Path) -> Any:
    """Return for each URL the ``text`` that DCLM keeps, or the function that it is ``dropped_by``."""
    command = [options.peer.absolute(), TOOLS / "compare/dclm/peer.py", model]
    given = json.dumps(pages).encode()
    return json.loads(subprocess.check_output(command, input=given, cwd=options.dclm))


def compare(ours: dict[str, str], theirs: dict[str, dict[str, str]]) -> list[Row]:
    """Return the rows of agreement, and print the pages that differ."""
    for url, result in theirs.items():
        if ours.get(url) != result.get("text"):
            decision = "kept" if url in ours else "dropped"
            print(f"  {url}: ours {decision}, DCLM {result.get('dropped_by', 'kept')}")
    is_same = {url: (url in ours) == ("text" in result) for url, result in theirs.items()}
    english = [url for url, result in theirs.items() if result.get("dropped_by") != "language_filter"]
    checks = {
        "same decision, all pages": list(is_same.values()),
        "same decision, English pages": [is_same[url] for url in english],
        "same text, pages that both keep": [ours[url] == theirs[url]["text"] for url in ours if is_same[url]],
    }
    return [
        new_row(name, sum(found) / max(1, len(found)), "share", 4, pages=len(found), at_least=MIN_AGREEMENT)
        for name, found in checks.items()
    ]


def main() -> int:
    """Compare and print."""
    parser = new_parser(__doc__)
    parser.add_argument("--dclm", required=True, type=Path, help="checkout of github.com/mlfoundations/dclm")
    parser.add_argument("--peer", default=sys.executable, type=Path, help="Python with DCLM's requirements")
    options = parser.parse_args()
    for folder in (shared_data(), options.dclm / "baselines/mappers"):
        if not folder.is_dir():
            parser.error(f"a folder is missing: {folder}")
    pages = {
        url: bytes_to_str(data, detect_encoding(data) or "utf-8") for url, data in read_pages(shared_data())
    }
    model = (shared_data() / "lid/lid.176.ftz").resolve()
    rows = compare(our_texts(pages, model), peer_results(options, pages, model))
    return report("compare_dclm", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
