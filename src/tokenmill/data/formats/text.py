"""Read plain text files, with one document per file, line or paragraph.

In a folder of documents, a file that is too long is cut into parts.
"""

import itertools
import re
from collections.abc import Iterator
from typing import BinaryIO

from tokenmill.data.document import Document
from tokenmill.data.formats.lines import read_lines_of, stored_text
from tokenmill.data.formats.reading import ReadContext
from tokenmill.run_folder.listing.file_formats import COMPRESSIONS
from tokenmill.run_folder.listing.file_types import find_type

_PART_BYTES = 1_000_000
"""Size of the parts into which an overlong text file is cut. It is about the size of a long book."""
_BINARY_OPENINGS = (b"%PDF-", b"PK\x03\x04")
_CONTROL_BYTE = re.compile(rb"[\x00-\x07\x0e-\x1a]")
_MAX_CONTROL_SHARE = 0.04
"""Share of control bytes above which a file is binary. Compressed data has about twice as many."""
_MAX_STRAY_CONTROL_BYTES = 8


def read_text(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the documents of a plain or compressed text file, split by ``text_unit``."""
    if source.config.format == "text" and _is_binary(file, source):
        reason = "media" if find_type(source.piece.url).group == "media" else "binary"
        source.account.skip_file(source.piece, reason, "(the file is not text)")
        return
    if source.config.text_unit == "line":
        for position, line in read_lines_of(file, source):
            yield from _document(bytes(line).rstrip(b"\r"), position, source)
        return
    if not source.is_first:  # files and paragraphs are read by the shard that has the start of the file
        return
    if _needs_cutting(file, source):
        for position, data in _cut_file(file, source.whole()):
            yield from _document(data, position, source)
        return
    is_whole_file = source.config.text_unit == "file"
    for position, data in _read_paragraphs(file, source.whole(), is_whole_file):
        yield from _document(data, position, source, is_file=is_whole_file)


def _is_binary(file: BinaryIO, source: ReadContext) -> bool:
    """Return whether the start of a file shows that it is not text, in any encoding."""
    head = stored_text(file, source.uncounted()).head
    max_control_bytes = max(_MAX_STRAY_CONTROL_BYTES, _MAX_CONTROL_SHARE * len(head))
    return head.startswith(_BINARY_OPENINGS) or len(_CONTROL_BYTE.findall(head)) > max_control_bytes


def _needs_cutting(file: BinaryIO, source: ReadContext) -> bool:
    """Return whether a file in a folder of documents is too long to be one document."""
    account = source.account
    if source.config.text_unit != "file" or not account.files.survey.is_documents:
        return False
    max_bytes = source.config.max_line_bytes
    # An uncompressed text grows at most threefold when converted to UTF-8, so most files need no check.
    if 3 * source.piece.num_bytes <= max_bytes and not source.piece.name.lower().endswith(COMPRESSIONS):
        return False
    # Each size includes a line feed. The last line's is not part of the text, hence the limit's extra byte.
    line_sizes = (len(bytes(line).rstrip(b"\r")) + 1 for _, line in read_lines_of(file, source.uncounted()))
    text_sizes = itertools.accumulate(line_sizes)
    return any(size > max_bytes + 1 for size in text_sizes)


def _cut_file(file: BinaryIO, source: ReadContext) -> Iterator[tuple[int, bytes]]:
    """Cut a file into parts of whole lines, and yield each with the byte offset at which it begins."""
    part_bytes = max(1, min(_PART_BYTES, source.config.max_line_bytes // 2))
    # A part has the lines whose offsets fall into the same range of ``part_bytes`` bytes.
    for _, group in itertools.groupby(read_lines_of(file, source), lambda item: item[0] // part_bytes):
        line_by_offset = dict(group)
        yield min(line_by_offset), b"\n".join(bytes(line).rstrip(b"\r") for line in line_by_offset.values())


def _read_paragraphs(file: BinaryIO, source: ReadContext, is_whole_file: bool) -> Iterator[tuple[int, bytes]]:
    """Yield each paragraph of a file, with the byte offset at which it begins.

    With ``is_whole_file``, the whole text counts as one paragraph. One that is too long is skipped.
    """
    lines: list[bytes] = []
    start = 0
    num_bytes = 0  # the size of the current paragraph, with a line feed after each line
    max_bytes = source.config.max_line_bytes
    for position, line in read_lines_of(file, source):
        text = bytes(line).rstrip(b"\r")
        ends_paragraph = not is_whole_file and not text.strip()
        if ends_paragraph:
            if lines:
                yield start, b"\n".join(lines)
            lines = []
            num_bytes = 0
            continue
        if num_bytes == 0:
            start = position
        num_bytes += len(text) + 1
        if num_bytes <= max_bytes + 1:
            lines.append(text)
        elif lines:  # count the paragraph once, when it first exceeds the limit
            source.fault("too_long", f"byte {start}", f"more than {max_bytes} bytes")
            lines = []
    if lines:
        yield start, b"\n".join(lines)


def _document(
    data: bytes, position: int, source: ReadContext, *, is_file: bool = False
) -> Iterator[Document]:
    """Yield the document for a text, or nothing if the text is blank."""
    if not data.strip():
        return
    text = source.repair(data.decode("utf-8", "surrogateescape"))
    name = source.piece.name
    source.account.documents += 1
    yield Document(name if is_file else f"{name}/{position}", text, "", {}, source.piece.file_index, position)
