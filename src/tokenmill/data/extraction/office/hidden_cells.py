"""Unhide the rows and columns of a workbook of Excel 97 to 2003 (``.xls``), since anydoc leaves them out.

``documents`` applies this edit before anydoc parses a file. ``prepare`` does the same for ``.xlsx``.

Source: [MS-XLS], Excel Binary File Format: Row, ColInfo and FilePass.
"""

import io
import struct

from tokenmill.base.extras import optional

_STREAM = "Workbook"
_HEADER = struct.Struct("<HH")
"""The header of a record, with its type and the size of its data."""
_FILE_PASS = 0x002F
"""The type of the record after which the data of all records is encrypted."""
_HIDDEN_FLAGS = {0x0208: (12, 0x20), 0x007D: (8, 0x01)}
"""For the records of a row and of a range of columns, the offset and the mask of the flag that hides it."""


def unhide_cells(data: bytes) -> bytes:
    """Return an OLE file in which no row or column is hidden. A file without a workbook stays as it is."""
    olefile = optional("olefile", "reading office documents")
    file = io.BytesIO(data)
    with olefile.OleFileIO(file, write_mode=True) as container:
        if not container.exists(_STREAM):
            return data
        records = container.openstream(_STREAM).read()
        edited = _clear_hidden_flags(records)
        if edited != records:
            container.write_stream(_STREAM, edited)
        return file.getvalue()


def _clear_hidden_flags(records: bytes) -> bytes:
    edited = bytearray(records)
    position = 0
    while position + _HEADER.size <= len(records):
        record_type, num_bytes = _HEADER.unpack_from(records, position)
        start = position + _HEADER.size
        position = start + num_bytes
        if record_type == _FILE_PASS or position > len(records):
            break
        if record_type in _HIDDEN_FLAGS:
            offset, mask = _HIDDEN_FLAGS[record_type]
            if offset < num_bytes:
                edited[start + offset] &= ~mask
    return bytes(edited)
