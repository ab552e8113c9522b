"""An .xls file keeps its hidden rows and columns."""

import struct

from tokenmill.data.extraction.office.documents import OLE_SIGNATURE, convert_document

END_OF_CHAIN = -2
FREE = -1


def build_record(record_type, layout="", *values):
    data = struct.pack(f"<{layout}", *values)
    return struct.pack("<HH", record_type, len(data)) + data


def build_workbook():
    """Return the records of a sheet of 2 x 2 numbers, whose second row and second column are hidden."""
    end = build_record(0x000A)
    book = build_record(0x0809, "HH12x", 0x0600, 0x05)
    book += build_record(0x0085, "IHBBc", len(book) + 13 + len(end), 0, 1, 0, b"a") + end
    sheet = build_record(0x0809, "HH12x", 0x0600, 0x10)
    sheet += build_record(0x007D, "6H", 1, 1, 2000, 0, 0x01, 0)
    sheet += build_record(0x0208, "8H", 1, 0, 2, 255, 0, 0, 0x0120, 0)
    for row, column in ((0, 0), (0, 1), (1, 0), (1, 1)):
        sheet += build_record(0x0203, "3Hd", row, column, 0, 10 * row + column + 11)
    return book + sheet + end


def build_entry(name, kind, child, first_sector, num_bytes):
    encoded = f"{name}\0".encode("utf-16-le")
    fields = (encoded, len(encoded), kind, 1, FREE, FREE, child, first_sector, num_bytes)
    return struct.pack("<64sHBB3i36xiQ", *fields)


def build_ole_file(workbook):
    """Return a file with a sector each for the allocation table and the directory, and 8 for the workbook."""
    header = OLE_SIGNATURE + b"\xa1\xb1\x1a\xe1" + struct.pack("<16x5H6x", 0x3E, 3, 0xFFFE, 9, 6)
    header += struct.pack("<10i", 0, 1, 1, 0, 4096, END_OF_CHAIN, 0, END_OF_CHAIN, 0, 0)
    table = struct.pack("<10i", -3, END_OF_CHAIN, *range(3, 10), END_OF_CHAIN)
    directory = build_entry("Root Entry", 5, 1, END_OF_CHAIN, 0) + build_entry("Workbook", 2, FREE, 2, 4096)
    sectors = [header.ljust(512, b"\xff"), table.ljust(512, b"\xff"), directory.ljust(512, b"\0")]
    return b"".join(sectors) + workbook.ljust(4096, b"\0")


def test_xls_file_keeps_its_hidden_rows_and_columns():
    _, text = convert_document(build_ole_file(build_workbook()), 10**6)
    assert "| 11 | 12 |" in text
    assert "| 21 | 22 |" in text
