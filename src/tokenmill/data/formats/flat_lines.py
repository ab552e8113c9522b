"""Parse a batch of JSON lines into columns, and leave the texts in UTF-8.

Deduplication and tokenization need only the bytes of the texts, so a ``str`` and a ``dict`` for each line
would be wasted. A kernel checks that the lines are *flat*: objects with the same keys in the same order,
without nested arrays or objects. It unescapes the texts, and collects all other values for a single call of
orjson. If any line is not flat or not strict JSON, the reader parses the batch line by line, and counts its
faults.
"""

import numpy as np
import orjson

from tokenmill.base.jit import compiled_inline, compiled_inner, compiled_lean
from tokenmill.base.jit.arrays import append_to
from tokenmill.data.formats.big_integers import may_have_big_integer
from tokenmill.data.formats.packed_lines import PackedLines
from tokenmill.data.formats.record_batches import MIN_RECORDS, FlatRecords
from tokenmill.data.packed_texts import Bytes, Offsets, PackedTexts, pack_texts
from tokenmill.data.text.utf8 import is_plain_utf8

_QUOTE = ord('"')
_BACKSLASH = ord("\\")
_COMMA = ord(",")
_COLON = ord(":")
_OPENING_BRACE = ord("{")
_CLOSING_BRACE = ord("}")
_LETTER_U = ord("u")
_STRIDE = 128
"""The number of bytes of a string that are examined at once. It must fit into a byte."""
_INVALID = -1
"""The offset that a kernel returns for text that it does not accept."""
_UNESCAPED = np.zeros(256, np.uint8)
"""The character that each letter after a backslash stands for, or 0."""
_UNESCAPED[list(b'"\\/bfnrt')] = list(b'"\\/\b\f\n\r\t')
_HEX_VALUES = np.full(256, -1 << 20, np.int64)
"""The value of each hexadecimal digit. Any other byte makes a number of four digits negative."""
_HEX_VALUES[list(b"0123456789abcdefABCDEF")] = [*range(16), *range(10, 16)]
_IS_IN_LITERAL = np.zeros(256, np.bool_)
"""True for the bytes of numbers, ``true``, ``false`` and ``null``."""
_IS_IN_LITERAL[list(b"0123456789+-.Eetruefalsenull")] = True


def parse_flat_lines(lines: PackedLines, text_key: str) -> FlatRecords | None:
    """Return the records of the lines, or None unless all are flat and have a string under ``text_key``."""
    if len(lines) < MIN_RECORDS:
        return None
    try:
        return _parse_columns(lines, text_key)
    except orjson.JSONDecodeError:
        return None


def _parse_columns(lines: PackedLines, text_key: str) -> FlatRecords | None:
    first = orjson.loads(lines[0])
    if type(first) is not dict or type(first.get(text_key)) is not str:
        return None
    if not {dict, list}.isdisjoint(map(type, first.values())):
        return None
    data = lines.data
    if not is_plain_utf8(data):
        return None
    keys = pack_texts([orjson.dumps(key) for key in first])
    ends = lines.sizes.cumsum()
    texts = np.empty(len(data), np.uint8)
    cells = np.empty(len(data), np.uint8)
    text_index = list(first).index(text_key)
    size = _scan_lines(np.frombuffer(data, np.uint8), ends, keys.data, keys.ends, text_index, texts, cells)
    if size == _INVALID:
        return None
    cell_list = b"[%b]" % cells[: max(size - 1, 0)].tobytes()  # without the last comma
    if may_have_big_integer(cell_list):
        return None
    values = orjson.loads(cell_list)
    names = [key for key in first if key != text_key]
    columns = {name: values[index :: len(names)] for index, name in enumerate(names)}
    packed = PackedTexts(texts[: ends[-1]], ends)
    return FlatRecords(lines, {key: packed if key == text_key else columns[key] for key in first})


@compiled_lean
def _scan_lines(
    data: Bytes, ends: Offsets, keys: Bytes, key_ends: Offsets, text_index: int, texts: Bytes, cells: Bytes
) -> int:
    """Split flat lines into their texts and their other values.

    Args:
        data: the lines.
        ends: the end of each line, which is overwritten with the end of its text in ``texts``.
        keys: the keys as JSON strings, one after the other.
        key_ends: the end of each key.
        text_index: the index of the key of the texts.
        texts: gets the unescaped texts.
        cells: gets the other values as JSON, each followed by a comma. They are not validated.

    Returns:
        The number of bytes in ``cells``, or ``_INVALID``.
    """
    start = 0
    text_size = 0
    cell_size = 0
    for row in range(len(ends)):
        line = data[start : ends[row]]
        rest = data[start:]  # the search for the end of a short text is faster if it may look beyond the line
        start = ends[row]
        pos = 0
        for index in range(len(key_ends)):
            pos = _skip_symbol(line, pos, _COMMA if index else _OPENING_BRACE)
            pos = _skip_key(line, pos, keys[key_ends[index - 1] if index else 0 : key_ends[index]])
            pos = _skip_symbol(line, pos, _COLON)
            if pos == _INVALID or pos == len(line):
                return _INVALID
            if index == text_index:
                pos, text_size = _unescape(rest, pos, texts, text_size)
            else:
                pos, cell_size = _copy_value(line, pos, cells, cell_size)
        if _skip_symbol(line, pos, _CLOSING_BRACE) != len(line):
            return _INVALID
        ends[row] = text_size
    return cell_size


@compiled_inline
def _skip_symbol(line: Bytes, pos: int, symbol: int) -> int:
    """Return the offset after a symbol and the whitespace around it. An invalid offset stays invalid."""
    if pos == _INVALID or pos > len(line):
        return _INVALID
    pos = _skip_whitespace(line, pos)
    if pos == len(line) or line[pos] != symbol:
        return _INVALID
    return _skip_whitespace(line, pos + 1)


@compiled_inline
def _skip_whitespace(line: Bytes, pos: int) -> int:
    while pos < len(line) and line[pos] in (0x20, 0x09, 0x0A, 0x0D):
        pos += 1
    return pos


@compiled_inline
def _skip_key(line: Bytes, pos: int, key: Bytes) -> int:
    """Return the offset after the expected key. An invalid offset stays invalid."""
    if pos == _INVALID or pos + len(key) > len(line):
        return _INVALID
    for index in range(len(key)):
        if line[pos + index] != key[index]:
            return _INVALID
    return pos + len(key)


@compiled_inline
def _copy_value(line: Bytes, start: int, cells: Bytes, size: int) -> tuple[int, int]:
    """Append a string or literal and a comma to ``cells``. Return the offset after it, and the new size."""
    end = start
    if line[start] == _QUOTE:
        end += 1
        while end < len(line) and line[end] != _QUOTE:
            end += 2 if line[end] == _BACKSLASH else 1
        end += 1
    else:
        while end < len(line) and _IS_IN_LITERAL[line[end]]:
            end += 1
    if end == start or end >= len(line):
        return _INVALID, size
    size = append_to(cells, size, line[start:end])
    cells[size] = _COMMA
    return end, size + 1


@compiled_inner
def _unescape(data: Bytes, pos: int, texts: Bytes, size: int) -> tuple[int, int]:
    """Append the content of a JSON string to ``texts``. Return the offset after it, and the new size."""
    if data[pos] != _QUOTE:
        return _INVALID, size
    pos += 1
    while pos < len(data):
        plain_end = _find_special(data, pos)
        if plain_end == len(data):
            break
        size = append_to(texts, size, data[pos:plain_end])
        byte = data[plain_end]
        pos = plain_end + 1
        if byte == _QUOTE:
            return pos, size
        if byte != _BACKSLASH or pos == len(data):
            break
        if _UNESCAPED[data[pos]]:
            texts[size] = _UNESCAPED[data[pos]]
            size += 1
            pos += 1
        else:
            code, pos = _read_code_point(data, pos - 1)
            if code < 0:
                break
            size += _encode(code, texts[size:])
    return _INVALID, size


@compiled_inline
def _find_special(data: Bytes, pos: int) -> int:
    """Return the offset of the next quote, backslash or control character, or else the end of the data."""
    while pos + _STRIDE <= len(data):
        # Without branches, and with unsigned indices, this loop compiles to vector instructions.
        first = np.uint8(_STRIDE)
        for offset in range(_STRIDE):
            is_special = needs_escape(data[np.uint64(pos + offset)])
            first = min(first, np.uint8(offset) if is_special else np.uint8(_STRIDE))
        pos += int(first)
        if first < _STRIDE:
            return pos
    while pos < len(data) and not needs_escape(data[np.uint64(pos)]):
        pos += 1
    return pos


@compiled_inline
def needs_escape(byte: int) -> bool:
    """Return whether a byte must be escaped in a JSON string."""
    return (byte < 0x20) | (byte == _QUOTE) | (byte == _BACKSLASH)


@compiled_inner
def _read_code_point(data: Bytes, pos: int) -> tuple[int, int]:
    """Return the code point of an escape or a surrogate pair, negative if invalid, and its end offset."""
    code = _read_code_unit(data, pos)
    if code < 0xD800 or code > 0xDFFF:
        return code, pos + 6
    low = _read_code_unit(data, pos + 6)
    if code > 0xDBFF or low < 0xDC00 or low > 0xDFFF:
        return -1, pos
    return 0x10000 + ((code - 0xD800) << 10) + (low - 0xDC00), pos + 12


@compiled_inline
def _read_code_unit(data: Bytes, pos: int) -> int:
    r"""Return the number of an escape ``\uXXXX``, or a negative number if there is no such escape."""
    if pos + 6 > len(data) or data[pos] != _BACKSLASH or data[pos + 1] != _LETTER_U:
        return -1
    code = 0
    for index in range(pos + 2, pos + 6):
        code = code * 16 + _HEX_VALUES[data[index]]
    return code


@compiled_inline
def _encode(code: int, output: Bytes) -> int:
    """Write a code point as UTF-8, and return the number of bytes."""
    if code < 0x80:
        output[0] = code
        return 1
    width = 2 + int(code >= 0x800) + int(code >= 0x10000)
    for index in range(width - 1, 0, -1):
        output[index] = 0x80 | (code & 0x3F)
        code >>= 6
    output[0] = ((0xF00 >> width) & 0xF0) | code  # the first byte starts with one set bit for each byte
    return width
