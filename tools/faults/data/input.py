"""Pages for tools.faults.data: from the crawl if real data is available, else from the checkout's texts."""

import gzip
import random
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from tools.lib.program import ROOT, shared_data

MAX_PAGES = 70


def pages(path: Path) -> str:
    """Write a WARC file; returns what it holds."""
    files = sorted((shared_data() / "crawl-data").rglob("*.warc.gz"))
    bodies = list(islice(read_archive(files[2]) if files else synthetic_pages(), MAX_PAGES))
    bodies += bodies[: MAX_PAGES // 7]  # duplicates
    with path.open("wb") as out:
        for number, body in enumerate(bodies):
            out.write(gzip.compress(record(f"http://{number % 5}.example/{number}", body), mtime=0))
    return f"{len(bodies)} pages {'of the crawl' if files else 'made of the texts of the checkout'}"


def record(url: str, body: bytes) -> bytes:
    """A WARC response."""
    message = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n" + body
    head = (
        f"WARC/1.0\r\nWARC-Type: response\r\nWARC-Target-URI: {url}\r\nWARC-Date: 2026-01-02T03:04:05Z\r\n"
        f"WARC-Record-ID: <urn:{url}>\r\nContent-Type: application/http; msgtype=response\r\n"
        f"Content-Length: {len(message)}\r\n\r\n"
    )
    return head.encode() + message + b"\r\n\r\n"


def read_archive(path: Path) -> Iterator[bytes]:
    """Pages of an archive."""
    from fastwarc.warc import ArchiveIterator, WarcRecordType

    with path.open("rb") as file:
        for response in ArchiveIterator(file, record_types=WarcRecordType.response):
            yield response.reader.read()


def synthetic_pages() -> Iterator[bytes]:
    """Pages of sentences of the README and of docstrings, mixed."""
    texts = [(ROOT / "README.md").read_text(), *(p.read_text() for p in sorted(ROOT.glob("src/**/*.py")))]
    lines = [line.strip().strip('"#').strip() for text in texts for line in text.splitlines()]
    sentences = sorted({line for line in lines if re.fullmatch(r"[A-Z][A-Za-z ,;:'-]{50,}\.", line)})
    rng = random.Random(1)
    while True:
        chosen = rng.sample(sentences, rng.randint(2, 40))
        parts = [" ".join(chosen[start : start + 3]) for start in range(0, len(chosen), 3)]
        body = "".join(f"<p>{part}</p>" for part in parts)
        yield f"<html><body><article>{body}</article></body></html>".encode()
