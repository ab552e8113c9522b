"""Read PDF files, one document each, either alone or as records of a web archive.

The native library runs in a separate extraction process, so a file that crashes it or exceeds a limit does
not affect the other files. A PDF that gives no text is counted as ``pdf_REASON``.
"""

from collections.abc import Iterator
from typing import Any, BinaryIO

import orjson

from tokenmill.data.document import Document
from tokenmill.data.extraction.budget import Budget
from tokenmill.data.extraction.worker import Worker
from tokenmill.data.formats.containers import read_whole
from tokenmill.data.formats.reading import ReadContext, ReaderConfig

PAGES_KEY = "pdf_pages"
"""Metadata key of the number of pages. It marks a text that needs no further extraction."""
_SET_READER_OPTION = "--set jobs.JOB.config.reader."
_FIXES = {
    "scan": "add a text layer by OCR: ocrmypdf IN.pdf OUT.pdf",
    "garbled": "replace its text by OCR: ocrmypdf --force-ocr IN.pdf OUT.pdf",
    "mirrored": "replace its text by OCR: ocrmypdf --force-ocr -l heb+ara IN.pdf OUT.pdf",
    "no_text": "if letters are drawn as shapes: ocrmypdf --force-ocr IN.pdf OUT.pdf",
    "encrypted": "decrypt it: qpdf --password=PASSWORD --decrypt IN.pdf OUT.pdf",
    "truncated": "obtain the whole file",
    "damaged": "obtain it again, or repair it: qpdf IN.pdf OUT.pdf",
    "too_large": f"raise the limit: {_SET_READER_OPTION}max_pdf_bytes=N",
    "too_many_pages": f"raise the limit: {_SET_READER_OPTION}max_pdf_pages=N",
    "too_long": f"raise the limit: {_SET_READER_OPTION}max_line_bytes=N",
    "cpu_limit": f"raise the limit: {_SET_READER_OPTION}max_pdf_cpu_seconds=N",
    "crashed": f"if it ran out of memory: {_SET_READER_OPTION}max_pdf_memory_bytes=N",
}


def pdf_worker(config: ReaderConfig) -> Worker:
    """Return a client of the process that reads PDF files. The process starts with the first file."""
    return Worker(
        "tokenmill.data.extraction.pdf.pdf_extractor",
        frozenset({"binary", f"max_pages={config.max_pdf_pages}"}),
        Budget(max_cpu_seconds=config.max_pdf_cpu_seconds, max_memory_bytes=config.max_pdf_memory_bytes),
    )


def read_pdf(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the text of a plain or compressed PDF file, if this shard reads the file's start."""
    if not source.is_first:
        return
    piece = source.piece
    account = source.account
    num_broken = sum(account.broken.values())
    data = read_whole(file, source, source.config.max_pdf_bytes)
    if sum(account.broken.values()) > num_broken:  # its compression is damaged
        return
    extracted = pdf_text(data, piece.url, source, is_file=True)
    if extracted:
        text, metadata = extracted
        account.documents += 1
        yield Document(piece.name, text, "", metadata, piece.file_index, 0)


def pdf_text(
    data: bytes, where: str, source: ReadContext, *, is_file: bool = False, is_cut: bool = False
) -> tuple[str, dict[str, Any]] | None:
    """Return the text and metadata of a PDF. If it has no text, count the reason and return None.

    Args:
        data: the PDF's bytes.
        where: the file and offset, for the log.
        source: the piece that is being read.
        is_file: whether the PDF is an input file, whose damage counts as unreadable input. An archive that
            holds a damaged PDF is itself intact.
        is_cut: whether the crawler truncated the PDF.
    """
    result = {"reason": "truncated", "detail": "by the crawler"} if is_cut else _extract(data, source)
    reason = result.get("reason")
    if reason:
        detail = f"({result['detail']}); {_FIXES[reason]}"
        is_broken = is_file and reason in ("damaged", "truncated")
        report = source.account.fault if is_broken else source.account.pass_over
        report(f"pdf_{reason}", where, detail)
        return None
    metadata = {PAGES_KEY: result["pages"]}
    if result["scanned_pages"]:
        metadata["pdf_scanned_pages"] = result["scanned_pages"]
        source.account.note("pdf_partly_scanned")
    if result["running_lines"]:
        metadata["pdf_running_lines"] = result["running_lines"]
        source.account.note("pdf_running_lines_removed")
    return result["text"], metadata


def _extract(data: bytes, source: ReadContext) -> dict[str, Any]:
    """Extract a PDF in the worker process. On failure, the result has a ``reason`` and a ``detail``."""
    config = source.config
    if len(data) > config.max_pdf_bytes:
        return {"reason": "too_large", "detail": f"more than {config.max_pdf_bytes:,} bytes"}
    answer = (source.pdf_worker or pdf_worker(config)).extract_bytes(data)
    if answer.reason:
        return {"reason": "cpu_limit" if answer.reason == "cpu_limit" else "crashed", "detail": answer.detail}
    result: dict[str, Any] = orjson.loads(answer.text)
    if len(result.get("text", "").encode()) > config.max_line_bytes:
        return {"reason": "too_long", "detail": f"more than {config.max_line_bytes:,} bytes of text"}
    return result
