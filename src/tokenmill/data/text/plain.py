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

from tokenmill.base.jit import compiled, compiled_inline, compiled_inner, compiled_lean
from tokenmill.base.jit.arrays import copy_into
from tokenmill.data.document import Document
from tokenmill.data.document_columns import DocumentColumns
from tokenmill.data.packed_texts import Offsets, PackedTexts, pack_texts

Bytes = npt.NDArray[np.uint8]  # not imported from ``words``, which imports this module
NO_BREAK_SPACES = "\u00a0\u202f"
_WINDOW_BYTES = 257
"""Texts are checked in parts of this size, and most parts are just copied. It gives 256 pairs of bytes."""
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


def encode_plain_forms(documents: Sequence[Document]) -> PackedTexts:
    """Return each document's text with normalised whitespace, as UTF-8."""
    if type(documents) is DocumentColumns:
        texts = pack_texts(documents.texts)
    else:
        texts = pack_texts([document.content for document in documents])
    output = np.empty(texts.sizes.sum(), np.uint8)
    ends = texts.ends.copy()
    size = _write_plain_forms(texts.data, texts.starts, ends, output)
    return PackedTexts(output[:size], ends)


@compiled_lean
def _write_plain_forms(data: Bytes, starts: Offsets, ends: Offsets, output: Bytes) -> int:
    """Write the plain forms of packed texts, move ``ends`` to their ends, and return their total size."""
    size = 0
    for index in range(len(ends)):
        size += _write_plain_form(data[starts[index] : ends[index]], output[size:])
        ends[index] = size
    return size


@compiled_inner
def _write_plain_form(data: Bytes, output: Bytes) -> int:
    """Write the plain form of UTF-8 bytes, and return its size."""
    size = 0
    previous = np.uint8(0)
    for start in range(0, len(data), _WINDOW_BYTES):
        window = data[start : start + _WINDOW_BYTES]
        if _has_change(window, previous):
            size = _append_changed(window, previous, output, size)
        else:
            copy_into(output[size:], window)
            size += len(window)
        previous = window[-1]
    return _end_of_line(output, size)


@compiled_inline
def _has_change(data: Bytes, previous: np.uint8) -> bool:
    """Return whether bytes that follow the byte ``previous`` may differ from their plain form."""
    before = data[:-1]
    here = data[1:]
    found = _is_change(previous, data[0])
    for pos in range(len(here)):  # without branches, so that it is vectorised
        found |= _is_change(before[pos], here[pos])
    return found


@compiled_inline
def _is_change(previous: np.uint8, byte: np.uint8) -> bool:
    """Return whether a byte is a CR, the end of a no-break space, or an LF after these or a blank."""
    follows_blank = (previous == 0x20) | (previous == 0x09) | (previous == 0xA0) | (previous == 0xAF)
    is_changed_line_end = (byte == 0x0D) | ((byte == 0x0A) & (follows_blank | (previous == 0x0D)))
    is_no_break_space = ((previous == 0xC2) & (byte == 0xA0)) | ((previous == 0x80) & (byte == 0xAF))
    return bool(is_changed_line_end | is_no_break_space)


@compiled_inline
def _append_changed(data: Bytes, previous: np.uint8, output: Bytes, size: int) -> int:
    """Append bytes that follow the byte ``previous`` to a plain form, and return its new size."""
    for byte in data:
        output[np.uint64(size)] = byte
        size += 1
        if byte == 0x0A and previous == 0x0D:  # the CR has already ended this line
            size -= 1
        elif byte in (0x0A, 0x0D):  # LF and CR
            size = _end_of_line(output, size - 1) + 1
            output[size - 1] = 0x0A
        elif byte == 0xA0 and previous == 0xC2:  # U+00A0
            size -= 1
            output[size - 1] = 0x20
        elif byte == 0xAF and previous == 0x80 and output[size - 3] == 0xE2:  # U+202F
            size -= 2
            output[size - 1] = 0x20
        previous = byte
    return size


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
    """Return the plain form of UTF-8 bytes as a new array."""
    output = np.empty(len(data), np.uint8)
    return output[: _write_plain_form(data, output)].copy()


@compiled_inner
def _end_of_line(data: Bytes, end: int) -> int:
    """Return the offset at which the line that ends at ``end`` ends without its trailing blanks."""
    while end and (data[end - 1] == 0x20 or data[end - 1] == 0x09):
        end -= 1
    return end
