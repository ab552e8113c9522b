"""The annotated pages as a crawl in Common Crawl's layout, and the test archives of other tools."""

import base64
import hashlib
import uuid
from collections.abc import Mapping
from pathlib import PurePath
from urllib.parse import urlsplit

from tools.testdata.pages import read_annotated_pages
from tools.testdata.records import Files, Row, to_lines
from tools.testdata.sources import TABLE, Sources

CRAWL = "LB-DEV-2026-47"
PAGES_PER_FILE = 152
_ABOUT = b"description: Real pages. HTTP headers, requests and times are reconstructed.\r\n"


def copy_archives(sources: Sources) -> Files:
    """Yield archives as other tools wrote them; some are broken on purpose."""
    for name, paths in TABLE["archives"].items():
        for path, data in sources.repository(name).read_many(paths).items():
            yield f"warc_asis/{name.replace('/', '_')}__{PurePath(path).name}", data


def make_crawl(sources: Sources) -> Files:
    """Yield the WARC files, their list, and the annotations of their pages."""
    pages = read_annotated_pages(sources)
    paths = []
    for number, start in enumerate(range(0, len(pages), PAGES_PER_FILE)):
        name = f"{CRAWL}-20261123140000-{number:05d}.warc.gz"
        fields = {
            "WARC-Record-ID": _record_id(name),
            "WARC-Filename": name,
            "WARC-Date": "2026-11-23T14:00:00Z",
        }
        records = [_record("warcinfo", fields, f"isPartOf: {CRAWL}\r\n".encode() + _ABOUT)]
        for page in pages[start : start + PAGES_PER_FILE]:
            html = page.pop("html")
            page["record_id"] = _record_id(
                hashlib.sha1(html, usedforsecurity=False).hexdigest() + page["url"]
            )
            records += _capture(page, html)
        paths.append(f"crawl-data/{CRAWL}/segments/1795442400.10/warc/{name}")
        yield paths[-1], records
    yield f"crawl-data/{CRAWL}/warc.paths.gz", ["".join(f"{path}\n" for path in paths).encode()]
    yield "extraction_gold.jsonl.gz", to_lines(pages)


def _capture(page: Row, html: bytes) -> list[bytes]:
    """Return the response record and the request record of a page."""
    common = {"WARC-Date": f"{page['date']}T12:00:00Z", "WARC-Target-URI": page["url"]}
    response = common | {
        "WARC-Record-ID": page["record_id"],
        "WARC-Identified-Payload-Type": "text/html",
        "WARC-Payload-Digest": _digest(html),
    }
    request = common | {
        "WARC-Record-ID": _record_id(page["record_id"]),
        "WARC-Concurrent-To": page["record_id"],
    }
    url = urlsplit(page["url"])
    head = f"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {len(html)}\r\n\r\n"
    get = f"GET {url.path or '/'} HTTP/1.1\r\nHost: {url.netloc}\r\nAccept: text/html\r\n\r\n"
    return [_record("response", response, head.encode() + html), _record("request", request, get.encode())]


def _record(kind: str, fields: Mapping[str, str], block: bytes) -> bytes:
    header = {
        "WARC-Type": kind,
        **fields,
        "WARC-Block-Digest": _digest(block),
        "Content-Type": "application/warc-fields"
        if kind == "warcinfo"
        else f"application/http; msgtype={kind}",
        "Content-Length": len(block),
    }
    lines = "".join(f"{key}: {value}\r\n" for key, value in header.items())
    return f"WARC/1.0\r\n{lines}\r\n".encode() + block + b"\r\n\r\n"


def _record_id(name: str) -> str:
    return f"<{uuid.uuid5(uuid.NAMESPACE_URL, name).urn}>"


def _digest(data: bytes) -> str:
    return "sha1:" + base64.b32encode(hashlib.sha1(data, usedforsecurity=False).digest()).decode()
