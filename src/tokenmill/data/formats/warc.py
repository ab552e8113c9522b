"""Read the HTML pages of WARC files, and the extracted texts of WET files.

    record ── response ── HTTP headers ── encodings undone ──┐
           └─ resource, as folders of pages are packed ──────┴─ HTML? ── text ── Document
           └─ conversion, of WET ─────────────────────────────────────┘

WARC 0.18 to 1.1 (ISO 28500:2017) is supported, plain or compressed with gzip or zstd. ``archives`` splits a
file into records. With ``archive_pdfs``, bodies that begin like a PDF file are read by ``pdf``. HTTP headers
may end in bare line feeds (RFC 9112, 2.2), as in ClueWeb09.
"""

import base64
import hashlib
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, BinaryIO

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.document import Document, EncodedDocument
from tokenmill.data.formats.archives import ArchiveLayout, ArchiveStream, Headers, read_records
from tokenmill.data.formats.bodies import decode_body, is_binary
from tokenmill.data.formats.members import WARC_MARK
from tokenmill.data.formats.pdf import pdf_text
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.text.encodings import decode_html, recode_html
from tokenmill.storage.paths import plain_url

HTML_TYPES = ("text/html", "application/xhtml+xml")
TEXT_KIND = "conversion"
"""Type of the records of a WET file."""
WET = (".wet", ".wet.gz", ".wet.zst")
"""The endings of the names of WET files."""
_PDF_TYPE = lazy_pattern(r"pdf|octet-stream|download")
"""Media types under which servers send PDF files."""
_PDF_START = lazy_pattern(rb"(?:\xef\xbb\xbf)?\s{0,1024}%PDF-")
"""Matches the start of a PDF file, after an optional byte order mark and white space."""
_PAGE_KINDS = ("response", "resource")
"""The values of ``WARC-Type`` whose records may hold a page."""
_KINDS = (*_PAGE_KINDS, TEXT_KIND, "warcinfo", "request", "metadata", "revisit", "continuation", "arc_header")
"""The known values of ``WARC-Type``. A skipped record of any other type is counted as ``type_unknown``."""
_HEAD = lazy_pattern(rb"WARC/\d[^\n]*\n((?:(?!WARC/\d)[^\r\n][^\n]*\n)*)(\r?\n|(?=WARC/\d))")
"""Matches a record's header, which ends at a blank line or at the start of the next header.

Without the second case, each of many truncated headers would be scanned to the end of all of them.
"""
_HTTP_HEAD = lazy_pattern(rb"HTTP/\S*[ \t]+(\d+)[^\n]*\n((?:[^\r\n][^\n]*\n)*)(?:\r?\n|$)")
"""Matches the head of an HTTP response. Group 1 is the status code, and group 2 the header lines."""
_MEDIA_TYPE = lazy_pattern(r"""[^\s;,"']+""")
_CHARSET = lazy_pattern(r"""charset\s*=\s*["']?\s*([^\s"';,]+)""", re.IGNORECASE)
_PROBE_BYTES = 4096
"""A body without a media type counts as HTML if ``<html`` occurs within this many leading bytes."""
_DIGESTS = ("md5", "sha1", "sha256", "sha512")


def _read_head(text: ArchiveStream) -> tuple[Headers, int]:
    """Consume a WARC record's header, and return its fields and the length of its block."""
    if text.peek(5) != b"WARC/":
        # The bytes are not quoted, since they may be part of a page with personal data.
        raise ValueError("expected the start of a WARC record")
    match = text.take_match(_HEAD)
    if match is None:
        raise EOFError("the end of a WARC record's header is missing")
    ends_with_blank_line = bool(match[2])
    if not ends_with_blank_line:
        raise ValueError("the header of a record is cut off by the next record")
    headers = Headers(match[1], "utf-8")
    length = headers.get("Content-Length")
    if not length.isdecimal():
        raise ValueError(f"a WARC record has the invalid Content-Length {length!r}")
    return headers, int(length)


_LAYOUT = ArchiveLayout(
    name="warc", mark=WARC_MARK, opening=lazy_pattern(rb"\nWARC/\d\.\d+\r?\n"), read_head=_read_head
)


def read_warc(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the HTML pages in a shard's byte range of a WARC file, or the texts of a WET file."""
    yield from pages_of(file, source, _LAYOUT)


@dataclass(frozen=True, kw_only=True)
class Response:
    """An HTTP response of any status and media type."""

    url: str
    date: str
    status: int
    headers: Headers
    body: bytes
    """The body after HTTP decoding. It is empty unless the status is 2xx."""


def read_responses(file: BinaryIO, source: ReadContext, max_bytes: int) -> Iterator[Response]:
    """Yield the HTTP responses of the WARC records that begin in a shard's byte range of a file.

    A body is cut one byte after ``max_bytes``, so that the caller can tell that it was too long.
    """
    for record in read_records(file, source, _LAYOUT):
        block = record.reader.read()
        is_response = record.headers.get("WARC-Type").lower() == "response"
        http_head = _HTTP_HEAD.match(block) if is_response else None
        if http_head is None or len(http_head[1]) != 3:  # a status code has three digits
            source.account.skip("not_http")
            continue
        status_code = http_head[1]
        http_headers = Headers(http_head[2], "latin-1")
        body = b""
        try:
            if status_code.startswith(b"2"):
                is_cut = bool(record.headers.get("WARC-Truncated"))
                encodings = _encodings_of(http_headers)
                body, _ = decode_body(block[http_head.end() :], encodings, max_bytes, is_cut=is_cut)
        except OSError as error:
            source.fault("http", f"byte {record.place}", str(error))
            continue
        source.account.documents += 1
        url = record.headers.get("WARC-Target-URI").strip("<>")
        date = record.headers.get("WARC-Date")
        yield Response(
            url=url, date=date, status=int(status_code), headers=http_headers, body=body[: max_bytes + 1]
        )


def pages_of(file: BinaryIO, source: ReadContext, layout: ArchiveLayout) -> Iterator[Document]:
    """Yield a document for each page in a shard's byte range of a WARC or ARC file."""
    piece = source.piece
    for record in read_records(file, source, layout):
        document = page_of(record, f"{piece.url} at byte {record.place}", source)
        if document is not None:
            document.file_index = piece.file_index
            document.position = record.place
            document.metadata |= {"file": piece.name, "offset": record.place}
            source.account.documents += 1
            yield document


def page_of(record: Any, where: str, source: ReadContext) -> Document | None:
    """Return the page in a record as a document. If it has none, count the reason and return None.

    Args:
        record: an ``archives.Record``, or a fastwarc record with unparsed HTTP headers.
        where: the file and offset, for messages.
        source: the piece that is being read.
    """
    account = source.account
    headers = record.headers
    reason = _record_skip_reason(record, source)
    if reason:
        account.skip(reason)
        return None
    block = record.reader.read()
    try:
        page = _page(block, headers, source.config)
    except OSError as error:
        account.fault("http", where, str(error))
        return None
    if isinstance(page, str):  # not a page, but the reason to skip the record
        account.skip(page)
        return None
    checks_digest = source.config.digests != "ignore"
    if checks_digest and not _digest_matches(headers.get("WARC-Block-Digest") or "", block):
        if source.config.digests == "drop":
            account.fault("wrong_digest", where)
            return None
        account.note("wrong_digest")
    return _document(page, headers, where, source)


def _document(page: "_Page", headers: Any, where: str, source: ReadContext) -> Document | None:
    """Build the document of a PDF, a WET text or an HTML page. Returns None for a PDF without text."""
    account = source.account
    url = (headers.get("WARC-Target-URI") or "").strip("<>")
    languages = headers.get("WARC-Identified-Content-Language")
    truncated = headers.get("WARC-Truncated")
    document = EncodedDocument(id=headers.get("WARC-Record-ID") or url, text="", url=url)
    if page.is_pdf:
        extracted = pdf_text(page.payload, f"{where} ({url})", source, is_cut=bool(truncated))
        if extracted is None:
            return None
        document.text, details = extracted
        details = details | source.read_signals(b"", "", page.http_head, url)
    elif wants_text(source):  # a WET file has neither headers nor tags
        document.text, encoding = decode_html(page.payload, page.charset or "utf-8")
        details = {"encoding": encoding}
    else:
        data, encoding = recode_html(page.payload, page.charset)
        document.set_utf8(data)
        details = {"encoding": encoding} | source.read_signals(page.payload, encoding, page.http_head, url)
    document.metadata = metadata = {"date": headers.get("WARC-Date") or "", **details}
    if languages:
        metadata["identified_languages"] = languages
    if truncated:
        metadata["truncated"] = truncated
        account.note("truncated_by_crawler")
    elif not page.is_whole:
        account.note("body_without_end")
    return document


def wants_text(source: ReadContext) -> bool:
    """Return whether the reader wants records of extracted text (WET) instead of HTML pages."""
    record_setting = source.config.archive_records
    return record_setting == "text" or (
        record_setting == "auto" and plain_url(source.piece.url).lower().endswith(WET)
    )


def _record_skip_reason(record: Any, source: ReadContext) -> str:
    """Return the reason to skip a record without reading its block, or "" if there is none."""
    record_type = (record.headers.get("WARC-Type") or "").lower()
    wanted_types = (TEXT_KIND,) if wants_text(source) else _PAGE_KINDS
    if record_type not in wanted_types:
        return f"type_{record_type if record_type in _KINDS else 'unknown'}"
    return "too_large" if record.content_length > source.config.max_record_bytes else ""


@dataclass(frozen=True, kw_only=True)
class _Page:
    """The decoded body of a record that is a usable page."""

    payload: bytes
    """The body after HTTP decoding."""
    charset: str | None
    """Charset declared by the server."""
    is_whole: bool
    """Whether every HTTP encoding ended properly."""
    http_head: bytes
    """The header lines of the response."""
    is_pdf: bool = False


def _page(block: bytes, headers: Any, config: ReaderConfig) -> _Page | str:
    """Return the page in a record's block, or the reason to skip the record.

    Raises:
        OSError: the body is damaged.
    """
    record_type = (headers.get("WARC-Type") or "").lower()
    is_wet_text = record_type == TEXT_KIND
    content_type = headers.get("Content-Type") or ""

    # If the block is an HTTP response, its own headers describe the body.
    may_be_http = not is_wet_text and (
        not content_type or content_type.lower().startswith("application/http")
    )
    http_match = _HTTP_HEAD.match(block) if may_be_http else None
    encodings: list[str] = []
    if http_match:
        if http_match[1] != b"200":
            return "http_status"
        http_headers = Headers(http_match[2], "latin-1")
        content_type = http_headers.get("Content-Type")
        encodings = _encodings_of(http_headers)
    elif record_type == "response":
        return "not_http"

    # Skip other media types than HTML before decoding, unless they may hold a wanted PDF.
    type_match = _MEDIA_TYPE.search(content_type or headers.get("WARC-Identified-Payload-Type") or "")
    media_type = type_match[0].lower() if type_match else ""
    has_other_type = not is_wet_text and bool(media_type) and media_type not in HTML_TYPES
    if has_other_type and not (config.archive_pdfs and _PDF_TYPE.search(media_type)):
        return "not_html"

    # Undo the transfer and content encodings.
    body = block[http_match.end() :] if http_match else block
    http_head = http_match[2] if http_match else b""
    is_cut = bool(headers.get("WARC-Truncated"))
    max_bytes = config.max_page_bytes
    payload, is_whole = decode_body(body, encodings, max_bytes, is_cut=is_cut)

    if config.archive_pdfs and _PDF_START.match(payload):
        # A PDF has its own size limit, so decode it again if the limit for pages has cut it.
        if len(payload) > max_bytes:
            payload, is_whole = decode_body(body, encodings, config.max_pdf_bytes, is_cut=is_cut)
        return _Page(payload=payload, charset=None, is_whole=is_whole, http_head=http_head, is_pdf=True)

    # The body is not a wanted PDF, so it must be a usable page.
    if has_other_type or len(block) > max_bytes:
        return "not_html" if has_other_type else "too_large"
    charset_match = _CHARSET.search(content_type)
    charset = charset_match[1] if charset_match else None
    skip_reason = _payload_skip_reason(payload, max_bytes, is_typed=bool(media_type))
    return skip_reason or _Page(payload=payload, charset=charset, is_whole=is_whole, http_head=http_head)


def _encodings_of(http: Headers) -> list[str]:
    """Return the names of a body's transfer and content encodings, the outermost first."""
    values = (http.get("Transfer-Encoding"), http.get("Content-Encoding"))
    return [name for value in values for name in reversed(value.split(","))]


def _payload_skip_reason(payload: bytes, max_bytes: int, *, is_typed: bool) -> str:
    """Return the reason why a payload is not a usable page, or "" if it is one.

    ``is_typed`` says whether the record declares a media type. If not, the payload must look like HTML.
    """
    if len(payload) > max_bytes:
        return "too_large"
    if not payload or payload.isspace():
        return "empty"
    if is_binary(payload):
        return "binary"
    return "" if is_typed or b"<html" in payload[:_PROBE_BYTES].lower() else "not_html"


def _digest_matches(digest: str, block: bytes) -> bool:
    """Return whether a digest matches a block. A digest with an unknown algorithm counts as matching."""
    algorithm, _, value = digest.partition(":")
    name = algorithm.strip().lower().replace("-", "")
    if name not in _DIGESTS:
        return True
    actual = hashlib.new(name, block, usedforsecurity=False).digest()
    return value.strip().lower() in (actual.hex(), base64.b32encode(actual).decode().lower())
