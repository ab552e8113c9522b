"""Write HTML pages as WARC 1.1 files, for ``sample://pages``.

Each file starts with a warcinfo record. Every record is its own gzip member and has correct digests. The
bytes depend only on the pages, not on the clock or on random numbers, so the same input has the same checksum
everywhere.
"""

import base64
import gzip
import hashlib
import io
import os
import uuid
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote


@dataclass(frozen=True, kw_only=True)
class Page:
    """An HTML page."""

    url: str
    html: bytes
    """The page in UTF-8 or in the encoding it names itself."""
    seconds: int
    """The modification time of the page's file, as Unix time."""
    source: str
    """The archive or folder that the page comes from."""


def pack(pages: Sequence[Page], folder: Path, *, num_files: int, about: str) -> list[Path]:
    """Write pages into WARC files of about equal size.

    Args:
        pages: the pages; they stay in order.
        folder: existing folder for the files.
        num_files: number of files wanted; never more than there are pages.
        about: line that says in warcinfo where the pages come from.
    """
    total_bytes = sum(len(page.html) for page in pages)
    num_chunks = max(1, min(num_files, len(pages)))
    chunks: list[list[Page]] = [[] for _ in range(num_chunks)]
    offset = 0
    for page in pages:
        # A page goes into the chunk in which its first byte falls.
        chunk_index = min(offset * num_chunks // max(total_bytes, 1), num_chunks - 1)
        chunks[chunk_index].append(page)
        offset += len(page.html)
    paths = []
    for index, chunk in enumerate(filter(None, chunks)):
        path = folder / f"pages-{index:05d}.warc.gz"
        write_file(chunk, path, about)
        paths.append(path)
    return paths


def write_file(pages: Iterable[Page], path: Path, about: str) -> None:
    """Write one WARC file atomically, through a temporary file."""
    scratch = path.with_name(f".{path.name}.part")
    with scratch.open("wb") as file:
        file.write(_info_record(path.name, about))
        for page in pages:
            file.write(response_record(page))
        file.flush()
        os.fsync(file.fileno())
    os.replace(scratch, path)


def _info_record(name: str, about: str) -> bytes:
    body = (
        "software: tokenmill quickstart\r\nformat: WARC File Format 1.1\r\n"
        f"description: {about}. The pages are files of published archives;"
        " HTTP headers are made, dates are the files' own.\r\n"
    ).encode()
    fields = {"WARC-Filename": name, "WARC-Date": _date(0), "Content-Type": "application/warc-fields"}
    return _record("warcinfo", name, fields, body)


def response_record(page: Page) -> bytes:
    """Return the WARC response record of a page, as a gzip member."""
    length = len(page.html)
    head = f"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {length}\r\n\r\n".encode()
    fields = {
        "WARC-Target-URI": quote(page.url, safe=":/?&=#%~@+,;"),
        "WARC-Date": _date(page.seconds),
        "WARC-Payload-Digest": _digest(page.html),
        "WARC-Identified-Payload-Type": "text/html",
        "Content-Type": "application/http; msgtype=response",
    }
    return _record("response", f"{page.source} {page.url}", fields, head + page.html)


def _record(kind: str, name: str, fields: dict[str, str], block: bytes) -> bytes:
    """Return a WARC record as a gzip member. Its id is derived from ``kind``, ``name`` and ``block``."""
    record_id = uuid.uuid5(uuid.NAMESPACE_URL, f"{kind} {name} {_digest(block)}")
    headers = {
        "WARC-Type": kind,
        "WARC-Record-ID": f"<urn:uuid:{record_id}>",
        **fields,
        "WARC-Block-Digest": _digest(block),
        "Content-Length": str(len(block)),
    }
    head = "WARC/1.1\r\n" + "".join(f"{key}: {value}\r\n" for key, value in headers.items()) + "\r\n"
    member = io.BytesIO()
    with gzip.GzipFile(fileobj=member, mode="wb", mtime=0) as zipped:
        zipped.write(head.encode() + block + b"\r\n\r\n")
    return member.getvalue()


def _digest(data: bytes) -> str:
    return "sha1:" + base64.b32encode(hashlib.sha1(data, usedforsecurity=False).digest()).decode()


def _date(seconds: int) -> str:
    return datetime.fromtimestamp(max(seconds, 0), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
