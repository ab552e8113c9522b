"""Serialise documents that are kept as columns, with the same lines as ``document.to_line``.

orjson serialises each column in a single call. A kernel escapes the texts, without decoding them, and joins
the lines.
"""

from collections.abc import Sequence

import numpy as np
import orjson

from tokenmill.base.jit import compiled_inline, compiled_inner, compiled_lean
from tokenmill.base.jit.arrays import append_to
from tokenmill.data.document import add_origin, build_origin
from tokenmill.data.document_columns import Columns, DocumentColumns
from tokenmill.data.formats.flat_lines import needs_escape
from tokenmill.data.packed_texts import Bytes, Offsets, pack_texts

_LINE_END = orjson.Fragment(b"\n")
_BEFORE_ID = np.frombuffer(b'{"id":', np.uint8)
_BEFORE_METADATA = np.frombuffer(b',"metadata":', np.uint8)
_BEFORE_TEXT = np.frombuffer(b',"text":"', np.uint8)
_BEFORE_URL = np.frombuffer(b'","url":', np.uint8)
_AFTER_URL = np.frombuffer(b"}\n", np.uint8)
_FIXED_BYTES = sum(map(len, (_BEFORE_ID, _BEFORE_METADATA, _BEFORE_TEXT, _BEFORE_URL, _AFTER_URL)))
_ESCAPE_TEXTS = [orjson.dumps(chr(code))[1:-1] for code in range(0x80)]
_MAX_ESCAPE_BYTES = 6
_ESCAPES = np.array([list(text.ljust(_MAX_ESCAPE_BYTES)) for text in _ESCAPE_TEXTS], np.uint8)
"""Each ASCII character as orjson writes it in a string. ``_ESCAPE_SIZES`` has the numbers of bytes."""
_ESCAPE_SIZES = np.array([len(text) for text in _ESCAPE_TEXTS], np.int64)


def build_stored_metadata(rows: DocumentColumns, columns: Columns, num_records: int) -> list[object]:
    """Return the metadata to store for some of the rows: a record of ``columns``, and the rows' origin."""
    origin = build_origin(rows.row_layout, rows.source)
    if not columns:
        return [orjson.Fragment(orjson.dumps(origin))] * num_records
    template = add_origin(dict.fromkeys(columns), origin, rows.row_layout)  # it has the order of the keys
    records = [template.copy() for _ in range(num_records)]
    for name in columns.keys() - origin.keys():
        for record, cell in zip(records, columns[name], strict=True):
            record[name] = cell
    return list(records)


def dump_columns(rows: DocumentColumns) -> memoryview:
    """Return the JSON lines of rows whose column ``metadata`` comes from ``build_stored_metadata``.

    The reader must have checked that JSON can hold the rows.
    """
    records = rows.metadata["metadata"]
    option = orjson.OPT_SORT_KEYS if rows.row_layout is None else 0
    values = np.frombuffer(_dump_in_lines(rows.ids, records, rows.urls, option), np.uint8)
    value_ends = np.flatnonzero(values == 0x0A)
    texts = pack_texts(rows.texts)
    text_bytes = _measure_escaped(texts.data, texts.starts, texts.ends)
    output = np.empty(len(values) + _FIXED_BYTES * len(rows) + text_bytes, np.uint8)
    return output[: _join_lines(values, value_ends, texts.data, texts.starts, texts.ends, output)].data


def _dump_in_lines(ids: Sequence[str], records: Sequence[object], urls: Sequence[str], option: int) -> bytes:
    """Serialise the id, metadata and URL of each row as an array with the lines "[A,", ",B," and so on.

    JSON escapes all line ends within a value, so the line ends mark the ends of the values.
    """
    items: list[object] = [_LINE_END] * (6 * len(ids))
    items[0::6] = ids
    items[2::6] = records
    items[4::6] = urls
    return orjson.dumps(items, option=option)


@compiled_lean
def _measure_escaped(data: Bytes, starts: Offsets, ends: Offsets) -> int:
    """Return an upper bound for the size of the texts after escaping."""
    size = 0
    for row in range(len(ends)):
        text = data[starts[row] : ends[row]]
        for index in range(len(text)):  # without branches, so that it is vectorised
            size += 1 + (_MAX_ESCAPE_BYTES - 1) * needs_escape(text[index])
    return size


@compiled_lean
def _join_lines(
    values: Bytes, value_ends: Offsets, data: Bytes, starts: Offsets, ends: Offsets, output: Bytes
) -> int:
    """Write a line for each text and its three values of ``_dump_in_lines``, and return the total size."""
    size = 0
    for row in range(len(ends)):
        size = append_to(output, size, _BEFORE_ID)
        size = _append_value(values, value_ends, 3 * row, output, size)
        size = append_to(output, size, _BEFORE_METADATA)
        size = _append_value(values, value_ends, 3 * row + 1, output, size)
        size = append_to(output, size, _BEFORE_TEXT)
        size = _append_escaped(data[starts[row] : ends[row]], output, size)
        size = append_to(output, size, _BEFORE_URL)
        size = _append_value(values, value_ends, 3 * row + 2, output, size)
        size = append_to(output, size, _AFTER_URL)
    return size


@compiled_inline
def _append_value(values: Bytes, value_ends: Offsets, index: int, output: Bytes, size: int) -> int:
    """Append a line of ``_dump_in_lines`` without its first and its last character."""
    line_start = value_ends[index - 1] + 1 if index else 0
    return append_to(output, size, values[line_start + 1 : value_ends[index] - 1])


@compiled_inner
def _append_escaped(text: Bytes, output: Bytes, size: int) -> int:
    for index in range(len(text)):
        byte = text[index]
        if needs_escape(byte):
            size = append_to(output, size, _ESCAPES[byte, : _ESCAPE_SIZES[byte]])
        else:
            output[np.uint64(size)] = byte
            size += 1
    return size
