"""Read office documents, e-books and e-mail.

Each file, message and readable attachment becomes one document. The conversion libraries run in a separate
extraction process, so a file that crashes one of them or exceeds a limit does not affect the other files.

An EML file that ends within a MIME part is ``damaged``, and such an mbox file counts as an interrupted
download. A message without MIME parts has no end marker to check.
"""

import base64
import email.parser
import itertools
import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, BinaryIO

import orjson

from tokenmill.data.document import Document
from tokenmill.data.extraction.budget import Budget
from tokenmill.data.extraction.worker import Worker
from tokenmill.data.formats.containers import decompress_blocks, read_whole
from tokenmill.data.formats.lines import split_lines
from tokenmill.data.formats.pdf import pdf_text
from tokenmill.data.formats.raised_digits import mark_exponents
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.formats.word_revisions import may_have_deleted_text
from tokenmill.errors import InputError
from tokenmill.run_folder.listing.file_formats import FORMAT_BY_NAME
from tokenmill.run_folder.listing.file_types import find_type

CONVERTED_KEY = "converted_from"
"""Metadata key of the original format. It marks a text that needs no further extraction."""
_CONVERTER_BY_FORMAT = {
    "office": "office",
    "xlsx": "office",
    "mail": "mail",
    "html": "html",
    "text": "text",
    "csv": "text",
    "pdf": "pdf",
}
"""The converter that reads an attachment of each format. An attached table becomes one document."""
_CONVERTER_BY_EXTENSION = {
    extension: kind
    for name, kind in _CONVERTER_BY_FORMAT.items()
    for extension in FORMAT_BY_NAME[name].extensions
}
"""The converter for each file extension that an attachment may have."""
_MAX_NESTING = 8
_BLOCK_BYTES = 1 << 20
_SEPARATOR = re.compile(rb"From (?:\S*\s*$|.*\d:\d\d)")
"""Matches the "From " line that begins a message in a mailbox."""
_HEADER = re.compile(rb"[!-9;-~]+:|>From ")
"""Matches a header line, which must follow a message separator in a mailbox.

Not every program escapes a sentence that begins with "From".
"""
_MIME = re.compile(rb"(?i)(?:[a-z-]+:.*\n){0,9}MIME-Version:")
"""Matches a MIME message. Confluence exports a page to Word as such a message, named .doc."""
_ESCAPED_FROM = re.compile(rb">+From ")
"""Matches a body line that a mailbox has escaped with ">", so that it is not taken for a separator."""
_MAX_HEADER_BYTES = 100_000
_SET_READER_OPTION = "--set jobs.JOB.config.reader."
_FIXES = {
    "encrypted": "save a copy without encryption",
    "damaged": "obtain it again, or open it and save it again",
    "unsupported": "save it as PDF or as plain text",
    "no_text": "if it holds pictures of text, save it as PDF and run: ocrmypdf IN.pdf OUT.pdf",
    "tracked_changes": "save it as .docx, or accept all changes",
    "exponents": "save it as .docx, .xlsx or .pptx",
    "too_complex": "split it into smaller files",
    "too_large": f"raise the limit: {_SET_READER_OPTION}max_unpacked_bytes=N",
    "too_long": f"raise the limit: {_SET_READER_OPTION}max_line_bytes=N",
    "cpu_limit": f"raise the limit: {_SET_READER_OPTION}max_office_cpu_seconds=N",
    "crashed": f"if it ran out of memory: {_SET_READER_OPTION}max_office_memory_bytes=N",
}
_WORKER_REASONS = {"cpu_limit": "cpu_limit", "crashed": "crashed", "error_MemoryError": "crashed"}
"""The skip reason for each failure of the extraction process. Any other error means a damaged file."""
_Texts = Iterator[tuple[str, dict[str, Any]]]
"""The text and metadata of a file, and then of each of its attachments."""


class UnreadableDocumentError(InputError):
    """A file cannot be converted to a document. It is counted under ``reason``."""

    reason = "damaged"
    detail = ""


def _build_error(reason: str, where: str, detail: str) -> UnreadableDocumentError:
    error = UnreadableDocumentError(
        f"a document cannot be read: {reason}", where=where, got=detail, fix=_FIXES[reason]
    )
    error.reason = reason
    error.detail = detail
    return error


def office_worker(config: ReaderConfig) -> Worker:
    """Return a client of the process that converts documents. The process starts with the first file."""
    return Worker(
        "tokenmill.data.extraction.office.convert.office_extractor",
        frozenset({"binary", f"max_bytes={config.max_unpacked_bytes}"}),
        Budget(
            max_cpu_seconds=config.max_office_cpu_seconds, max_memory_bytes=config.max_office_memory_bytes
        ),
    )


def read_office(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the text of a document, presentation, workbook or e-book.

    Only the shard that reads the start of the file yields anything.

    Raises:
        UnreadableDocumentError: the file gives no text.
    """
    return _read_file("office", file, _with_worker(source))


def read_mail(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the message in an EML or MSG file, and its attachments.

    Only the shard that reads the start of the file yields anything.

    Raises:
        UnreadableDocumentError: the file gives no text.
    """
    return _read_file("mail", file, _with_worker(source))


def read_mbox(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the messages that begin in a shard's byte range of a mailbox, and their attachments.

    Unreadable messages are counted and skipped.
    """
    source = _with_worker(source)
    for position, data in _split_mailbox(file, source):
        where = f"{source.piece.url} at byte {position}"
        try:
            texts = _convert("mail", data, where, source)
            yield from _build_documents(texts, f"{source.piece.name}/{position}", position, source)
        except UnreadableDocumentError as error:
            source.account.pass_over(f"message_{error.reason}", where, f"({error.detail}); {error.fix}")


def _with_worker(source: ReadContext) -> ReadContext:
    return source if source.office_worker else replace(source, office_worker=office_worker(source.config))


def _read_file(kind: str, file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    if not source.is_first:
        return
    num_broken = sum(source.account.broken.values())
    data = read_whole(file, source, source.config.max_unpacked_bytes)
    if sum(source.account.broken.values()) == num_broken:  # its compression, if any, is intact
        if kind == "mail" and _is_cut_off(data, source):
            raise _build_error("damaged", source.piece.url, "the message ends within one of its parts")
        yield from _build_documents(
            _convert(kind, data, source.piece.url, source), source.piece.name, 0, source
        )


def _is_cut_off(message: bytes, source: ReadContext) -> bool:
    """Return whether a message of several MIME parts lacks the line that closes the last part."""
    if len(message) > source.config.max_unpacked_bytes:  # it was not read whole, and counts as too large
        return False
    from tokenmill.data.extraction.office.mail import MailPolicy  # deferred: few jobs read mail

    parser = email.parser.BytesHeaderParser(policy=MailPolicy())
    boundary = parser.parsebytes(message[:_MAX_HEADER_BYTES]).get_boundary()
    if not boundary:
        return False
    delimiter = b"\n--" + boundary.encode(errors="replace")
    return delimiter in message and delimiter + b"--" not in message


def _build_documents(texts: _Texts, name: str, position: int, source: ReadContext) -> Iterator[Document]:
    # A message is longer in bytes than it has attachments, so these positions stay below the next message's.
    for number, (text, metadata) in enumerate(texts):
        source.account.documents += 1
        # NAME/1 cannot be used, since the block `split` gives that id to a part of the message.
        identity = f"{name}/attachment-{number}" if number else name
        yield Document(identity, text, "", metadata, source.piece.file_index, position + number)


def _convert(kind: str, data: bytes, where: str, source: ReadContext, depth: int = 0) -> _Texts:
    """Yield the text and metadata of a file, and then of each of its attachments.

    Raises UnreadableDocumentError only if nothing was yielded. Unreadable attachments are counted instead.
    """
    config = source.config
    if not data:
        raise _build_error("damaged", where, "the file is empty")
    if len(data) > config.max_unpacked_bytes:
        raise _build_error("too_large", where, f"more than {config.max_unpacked_bytes:,} bytes")
    assert source.office_worker is not None
    # The request is the converter's name, a colon and the file's bytes.
    answer = source.office_worker.extract_bytes(f"{_choose_converter(kind, data)}:".encode() + data)
    if answer.reason:
        raise _build_error(_WORKER_REASONS.get(answer.reason, "damaged"), where, answer.detail)
    result = orjson.loads(answer.text)
    if "reason" in result:
        raise _build_error(result["reason"], where, result["detail"])
    result["text"] = _correct_old_format(result["text"], result["format"], data, where)
    if len(result["text"].encode()) > config.max_line_bytes:
        raise _build_error("too_long", where, f"more than {config.max_line_bytes:,} bytes of text")

    # Yield the file's own text, and then the texts of its attachments.
    has_text = bool(result["text"])
    if has_text:
        for content_type in result["left_out"]:
            source.account.note(f"{content_type}_left_out")
        yield result["text"], {CONVERTED_KEY: result["format"]}
    for name, content in result["attachments"]:
        attachment_where = f"{where}, attachment {name!r}"
        try:
            for text, metadata in _read_attachment(
                name, base64.b64decode(content), attachment_where, source, depth + 1
            ):
                has_text = True
                yield text, {"attachment": name} | metadata
        except UnreadableDocumentError as error:
            source.account.pass_over(
                f"attachment_{error.reason}", attachment_where, f"({error.detail}); {error.fix}"
            )
    if not has_text:
        raise _build_error("no_text", where, "the file has no text")


def _correct_old_format(text: str, format_name: str, data: bytes, where: str) -> str:
    """Return a text with its exponents marked, or refuse an old Office file whose text would be wrong."""
    if format_name == "doc" and may_have_deleted_text(data):
        raise _build_error("tracked_changes", where, "it may hold text that was deleted with tracked changes")
    marked = text if format_name == "msg" else mark_exponents(text, data)
    if marked is None:
        raise _build_error("exponents", where, "a power such as 10^6 would be read as 106")
    return marked


def _choose_converter(kind: str, data: bytes) -> str:
    """Return the name of the converter for a file. An office file may really be a MIME message."""
    if kind != "office":
        return kind
    return "mail" if _MIME.match(data) else kind


def _read_attachment(name: str, data: bytes, where: str, source: ReadContext, depth: int) -> _Texts:
    extension = name.lower().rpartition(".")[2]
    # Skip media without logging them, since the logos of signatures would fill the log.
    if find_type(f"attachment.{extension}").group == "media":
        source.account.skip("attachment_media")
        return
    kind = _CONVERTER_BY_EXTENSION.get(extension)
    if kind is None:
        raise _build_error("unsupported", where, "files of this type are not read")
    if depth > _MAX_NESTING:
        raise _build_error("too_complex", where, f"it is nested in more than {_MAX_NESTING} messages")
    if kind != "pdf":
        yield from _convert(kind, data, where, source, depth)
    elif text_and_metadata := pdf_text(data, where, source):
        yield text_and_metadata


def _split_mailbox(file: BinaryIO, source: ReadContext) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and the bytes of each message that begins in a piece of a mailbox.

    Python's ``mailbox`` is not used, since it needs a local path and cannot stream.
    """
    max_bytes = source.config.max_unpacked_bytes
    blocks = decompress_blocks(file, source)  # None for a plain file
    if blocks is not None and not source.is_first:
        return  # a compressed mailbox is read whole by its first piece
    piece_end = source.piece.end if blocks is None else float("inf")
    # Start one byte early, so that a line that begins exactly at the start of the piece is kept.
    offset = max(source.piece.start - 1, 0)
    if blocks is None:
        file.seek(offset)
        blocks = iter(lambda: file.read(_BLOCK_BYTES), b"")
    # The offset of the current message. It is None while the lines belong to the previous piece's message.
    message_start = 0 if source.is_first else None

    def on_long(position: int) -> None:
        if position < piece_end:
            source.fault("too_long", f"byte {position}", f"a line of more than {max_bytes} bytes")

    lines = split_lines(blocks, offset, max_bytes, on_long, inside=not source.is_first)
    # Pair each line with the next one. An empty line is appended, so that the last line has a partner.
    line_pairs = itertools.pairwise(itertools.chain(lines, [(0, b"")]))
    message = bytearray()
    for (position, line), (_, next_line) in line_pairs:
        text = bytes(line) if position else bytes(line).removeprefix(b"\xef\xbb\xbf")  # a byte order mark
        is_separator = _SEPARATOR.match(text) and _HEADER.match(next_line)
        # The piece's last message is read to its end, even beyond the end of the piece.
        if position >= piece_end and (is_separator or message_start is None):
            break
        if is_separator:
            if message_start is not None and message.strip():
                yield message_start, bytes(message)
            message_start = position
            message.clear()
        elif message_start is not None and len(message) <= max_bytes:
            message += (text[1:] if _ESCAPED_FROM.match(text) else text) + b"\n"
    else:  # the file has ended
        if _is_cut_off(bytes(message), source):
            source.fault("cut_off", "its end", "the last message ends within one of its parts")
    if message_start is not None and message.strip():
        yield message_start, bytes(message)
