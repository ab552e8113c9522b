r"""The *plain form* of a text: the text with normalised whitespace, which filters and deduplication read.

The same prose may come with CR LF or CR line ends, trailing blanks or no-break spaces. The plain form has LF
line ends, no trailing blanks and ordinary spaces. Documents are still written with their original whitespace:
a block that removes part of the plain form removes the corresponding part of the source text.

>>> plain("One\u00a0two \r\n\t\r\nthree")
'One two\n\nthree'
"""

import functools
import re
from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from tokenmill.data.document import Document
from tokenmill.data.document_columns import DocumentColumns
from tokenmill.native import compiled, compiled_lean

__all__ = [
    "NO_BREAK_SPACES",
    "Bytes",
    "Plain",
    "bytes_of",
    "join_lines",
    "lines_of",
    "plain_of",
    "source_pieces",
]

Bytes = npt.NDArray[np.uint8]  # not imported from ``words``, which imports this module
NO_BREAK_SPACES = "\u00a0\u202f"
_LINE_END = re.compile("\r\n?|\n")


def bytes_of(text: str) -> Bytes:
    """Return a text as an array of UTF-8 bytes, keeping lone surrogates."""
    return np.frombuffer(text.encode("utf-8", "surrogatepass"), np.uint8)


class Plain:
    """A text together with its plain form, which has normalised line ends and spaces.

    Attributes:
        source: the original text.
        is_source: whether the original is already plain.
        data: the plain form as UTF-8.
    """

    def __init__(self, source: str) -> None:
        text = source
        # No-break spaces are the most frequent change, and str.replace is much faster than a loop over bytes.
        for blank in NO_BREAK_SPACES:
            text = text.replace(blank, " ")
        self.source = source
        self.data = bytes_of(text)
        self._text = text
        if may_change(self.data):
            output = make_plain(self.data)
            output.flags.writeable = False  # like ``bytes_of``, so that kernels compile for one array type
            if not np.array_equal(output, self.data):
                self.data = output
                self._text = ""  # decoded on demand by ``text``
        self.is_source = self._text is source

    @functools.cached_property
    def text(self) -> str:
        """The plain form as a string. It is the source object itself if that is already plain."""
        return self._text or self.data.tobytes().decode("utf-8", "surrogatepass")


def plain_of(document: Document) -> Plain:
    """Return a document's text with normalised whitespace, cached on the document for all blocks."""
    cached = document.plain
    if not isinstance(cached, Plain) or cached.source is not document.text:
        document.plain = cached = Plain(document.text)
    return cached


def encode_plain_forms(documents: Sequence[Document]) -> list[bytes]:
    """Return each document's text with normalised whitespace, as UTF-8.

    One kernel call checks the whole batch, so the many documents that are already plain cost little.
    """
    contents: Sequence[str | bytes]
    if type(documents) is DocumentColumns:
        contents = documents.texts
    else:
        contents = [document.content for document in documents]
    encoded = [
        text if isinstance(text, bytes) else text.encode("utf-8", "surrogatepass") for text in contents
    ]
    ends = np.cumsum(list(map(len, encoded)), dtype=np.int64)
    is_changing = np.empty(len(encoded), np.bool_)
    _mark_changing(np.frombuffer(b"".join(encoded), np.uint8), ends, is_changing)
    for index in np.flatnonzero(is_changing).tolist():
        content = contents[index]
        text = content if isinstance(content, str) else documents[index].text
        if any(map(text.__contains__, NO_BREAK_SPACES)):
            encoded[index] = Plain(text).data.tobytes()
        else:  # only the line ends change, so the text need not be encoded again
            encoded[index] = make_plain(np.frombuffer(encoded[index], np.uint8)).tobytes()
    return encoded


@compiled_lean
def _mark_changing(data: Bytes, ends: npt.NDArray[np.int64], is_changing: npt.NDArray[np.bool_]) -> None:
    """Set ``is_changing`` for each text in ``data`` that may differ from its plain form."""
    start = 0
    for index in range(len(ends)):
        text = data[start : ends[index]]
        is_changing[index] = may_change(text) or _may_have_no_break_space(text)
        start = ends[index]


@compiled_lean
def _may_have_no_break_space(data: Bytes) -> bool:
    """Return whether UTF-8 bytes contain the last two bytes of one of ``NO_BREAK_SPACES``."""
    before = data[:-1]
    here = data[1:]
    found = False
    for pos in range(len(here)):  # without branches, so that it is vectorised
        found |= ((before[pos] == 0xC2) & (here[pos] == 0xA0)) | ((before[pos] == 0x80) & (here[pos] == 0xAF))
    return found


def plain(text: str) -> str:
    """Return a text with normalised whitespace. It is the same object if nothing changes."""
    return Plain(text).text


def lines_of(form: Plain) -> tuple[list[str], list[str]]:
    """Return the lines of a text with normalised whitespace, and the same lines of the original.

    The lines have no line ends.
    """
    lines = form.text.split("\n")
    if form.is_source:
        return lines, lines
    return lines, _LINE_END.split(form.source)


def join_lines(text: str, lines: Mapping[int, str]) -> str:
    r"""Join lines, given by their line numbers, with the line ends that they have in ``text``.

    No line end is added after the last line.

    >>> join_lines("a\r\nb\nc\r", {0: "a", 2: "C"})
    'a\r\nC'
    """
    if "\r" not in text:
        return "\n".join(lines.values())
    line_ends = _LINE_END.findall(text)
    # The text's own last line has no line end, so it is left out here and appended below.
    joined = "".join([line + line_ends[number] for number, line in lines.items() if number < len(line_ends)])
    last_number = max(lines, default=0)
    if last_number < len(line_ends):
        return joined.removesuffix(line_ends[last_number])
    return joined + lines[last_number]


def source_pieces(form: Plain, pieces: Sequence[str]) -> list[str]:
    """Return the parts of the original text that correspond to consecutive parts of its normalised form."""
    if form.is_source:
        return list(pieces)
    codes = np.frombuffer(form.source.encode("utf-32-le", "surrogatepass"), np.uint32)
    cuts = np.cumsum([len(piece) for piece in pieces[:-1]], dtype=np.int64)
    offsets = [0, *_source_offsets(codes)[cuts].tolist(), len(form.source)]
    return [form.source[start:end] for start, end in pairwise(offsets)][: len(pieces)]


@compiled
def _source_offsets(codes: npt.NDArray[np.uint32]) -> npt.NDArray[np.int64]:
    """Map each offset in the plain form to an offset in the source, given as code points.

    The result is 0, followed by the position after each character that the plain form keeps.
    """
    offsets = np.empty(len(codes) + 1, np.int64)
    free_index = len(codes)
    # Walk backwards, so that trailing blanks are recognized directly after their line end.
    is_at_line_end = True
    for pos in range(len(codes) - 1, -1, -1):
        code = codes[pos]
        if code in (0x0A, 0x0D):  # LF and CR
            is_at_line_end = True
            if code == 0x0D and pos + 1 < len(codes) and codes[pos + 1] == 0x0A:
                continue
        elif is_at_line_end and code in (0x20, 0x09, 0xA0, 0x202F):  # space, tab and the no-break spaces
            continue
        else:
            is_at_line_end = False
        offsets[free_index] = pos + 1
        free_index -= 1
    offsets[free_index] = 0
    return offsets[free_index:]


@compiled_lean
def may_change(data: Bytes) -> bool:
    """Return whether UTF-8 bytes have a carriage return, or a blank at the end of a line."""
    if len(data) == 0:
        return False
    # The loop uses slices and has no branches, so that it is vectorised.
    first = data[0]
    before = data[:-1]
    here = data[1:]
    changes = False
    for pos in range(len(here)):
        last = before[pos]
        byte = here[pos]
        changes = changes | (byte == 0x0D) | ((byte == 0x0A) & ((last == 0x20) | (last == 0x09)))
    return changes or first == 0x0D or data[-1] == 0x20 or data[-1] == 0x09


@compiled
def make_plain(data: Bytes) -> Bytes:
    """Return a copy of UTF-8 bytes with LF line ends and without trailing blanks."""
    output = np.empty(len(data), np.uint8)
    size = 0
    for pos in range(len(data)):
        byte = data[pos]
        if byte in (0x0A, 0x0D):  # LF and CR
            if byte == 0x0A and pos and data[pos - 1] == 0x0D:  # the CR has already ended this line
                continue
            size = _end_of_line(output, size)
            byte = np.uint8(0x0A)
        output[size] = byte
        size += 1
    return output[: _end_of_line(output, size)].copy()


@compiled_lean
def _end_of_line(data: Bytes, end: int) -> int:
    """Return the offset at which the line that ends at ``end`` ends without its trailing blanks."""
    while end and (data[end - 1] == 0x20 or data[end - 1] == 0x09):
        end -= 1
    return end
