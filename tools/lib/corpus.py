"""English texts for the comparisons: the pages of the quickstart and of the crawl, and the text files."""

import gzip
import json
from collections.abc import Iterator
from pathlib import Path

ENGLISH_TEXTS = ("books", "wikitext2_valid", "xquad_wikipedia", "bible_chapters")
"""Files of data/text of which the English records are taken."""
MIN_CHARACTERS = 200


def quickstart_pages(cache: Path) -> Path:
    """Folder of the quickstart's WARC files."""
    from tools.lib.quickstart_input import prepare

    from tokenmill.recipes.sample_data.archives import load_sources

    return Path(prepare(load_sources(), cache.parent, None).crawl[0])


def quickstart_texts(cache: Path) -> Iterator[tuple[str, str]]:
    """Text of the quickstart's pages."""
    for path in sorted(quickstart_pages(cache).glob("*.warc.gz")):
        yield from pages_of(path)


def crawl_texts(shared: Path) -> Iterator[tuple[str, str]]:
    """Text of the pages of the crawl."""
    for path in sorted(shared.glob("crawl-data/**/*.warc.gz")):
        yield from pages_of(path)


def english_texts(shared: Path) -> Iterator[tuple[str, str]]:
    """The English records of the text files."""
    for name in ENGLISH_TEXTS:
        with gzip.open(shared / f"text/{name}.jsonl.gz", "rt", encoding="utf-8") as file:
            values = map(json.loads, file)
            english = (value for value in values if value.get("lang", "en") in ("en", "eng", "English"))
            yield from ((f"{name}/{number}", value["text"]) for number, value in enumerate(english))


def pages_of(path: Path) -> Iterator[tuple[str, str]]:
    """URLs and extracted texts of a WARC file's pages."""
    from fastwarc.warc import ArchiveIterator, WarcRecordType
    from resiliparse.extract.html2text import extract_plain_text
    from resiliparse.parse.encoding import bytes_to_str, detect_encoding

    with path.open("rb") as file:
        for record in ArchiveIterator(file, record_types=WarcRecordType.response):
            body = record.reader.read()
            html = bytes_to_str(body, detect_encoding(body) or "utf-8")
            text = extract_plain_text(html, main_content=True, alt_texts=False, comments=False)
            yield str(record.headers["WARC-Target-URI"]), text.strip()


def mostly_latin(text: str) -> bool:
    """Whether the letters of English are most of a text."""
    return sum(map(text.count, "etaoinshrdlu ")) > 0.5 * len(text)
