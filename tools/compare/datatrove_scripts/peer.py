"""Inputs and caches for tools.compare.datatrove_scripts; runs with the peer's Python, and prints versions.

    peer.py FOLDER DATA LANGUAGE_MODEL NUM_PAGES

Everything that datatrove would download is put where it looks first.
"""

import gzip
import itertools
import json
import shutil
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from unittest import mock

from datatrove import io
from datatrove.pipeline.filters import URLFilter
from datatrove.utils.lid import FT176LID
from tldextract import TLDExtract
from warcio import ArchiveIterator

NUM_REPEATED = 10
"""Pages or documents with which every file begins, so that deduplication has work across ranks."""
NUM_DOCUMENTS = 90


def deal(items: list[bytes], folder: Path, pattern: str, num_files: int) -> None:
    """Write gzip members to files in turn."""
    folder.mkdir(parents=True, exist_ok=True)
    for index in range(num_files):
        own = items[NUM_REPEATED + index :: num_files]
        (folder / pattern.format(index)).write_bytes(b"".join(items[:NUM_REPEATED] + own))


def read_pages(data: Path) -> Iterator[bytes]:
    """Yield the responses of the crawl, each as its gzip member."""
    for path in sorted(data.glob("crawl-data/*/segments/*/warc/*.warc.gz")):
        content = path.read_bytes()
        with path.open("rb") as file:
            records = ArchiveIterator(file)
            for _ in (record for record in records if record.rec_type == "response"):
                start = records.get_record_offset()
                yield content[start : start + records.get_record_length()]


def read_documents(data: Path) -> Iterator[bytes]:
    """Yield the main texts of the crawl's English pages, each as a gzip member."""
    with gzip.open(data / "extraction_gold.jsonl.gz") as file:
        for row in map(json.loads, file):
            if row["lang"] == "en" and row["gold_text"]:
                document = {"id": row["record_id"], "text": row["gold_text"], "url": row["url"]}
                yield gzip.compress(json.dumps(document).encode() + b"\n", mtime=0)


def main() -> None:
    """Write the inputs, and fill the caches."""
    folder, data, model = map(Path, sys.argv[1:4])
    if TLDExtract().suffix_list_urls:
        sys.exit("error: this tldextract would download its list of suffixes; use version 5.4 or later")
    pages = list(itertools.islice(read_pages(data), int(sys.argv[4]) - NUM_REPEATED))
    deal(pages, folder / "segments/0/warc", "{}.warc.gz", 2)
    deal(list(itertools.islice(read_documents(data), NUM_DOCUMENTS)), folder / "texts", "c4-{}.json.gz", 4)
    with mock.patch.object(io, "download_file", lambda _, target, *__: shutil.copy(model, target)):
        assert FT176LID().model
    # The first use unpacks the block lists, for which neither side should pay.
    with mock.patch("datatrove.pipeline.filters.url_filter.get_list", return_value=set()):
        URLFilter().download_data()
    print(", ".join(f"{name} {metadata.version(name)}" for name in ("datatrove", "trafilatura", "spacy")))


if __name__ == "__main__":
    main()
