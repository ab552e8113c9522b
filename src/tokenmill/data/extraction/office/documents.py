"""Extract the text of a document, presentation, workbook or e-book.

The library anydoc recognises the format by the file's content and parses the file. Its result is written as
HTML, which the writer of the extractor ``fast`` turns into text. ``convert`` calls this module for files, and
``mail`` for message bodies in RTF.
"""

import io
import re
import zipfile
from html import escape

from tokenmill.base.extras import optional
from tokenmill.data.extraction.fast.layout import write_whole_page
from tokenmill.data.extraction.office import ConversionError
from tokenmill.data.extraction.office.hidden_cells import unhide_cells
from tokenmill.data.extraction.office.markup import write_html
from tokenmill.data.extraction.office.package import check_package
from tokenmill.data.extraction.office.prepare import prepare_package, prepare_rtf
from tokenmill.data.extraction.office.text_boxes import write_text_boxes
from tokenmill.data.extraction.office.workbook import EMPTY_RESULT, UNCOMPUTED, Sheet, Workbook
from tokenmill.data.text.encodings import decode_html
from tokenmill.data.text.html_detection import is_html

OLE_SIGNATURE = b"\xd0\xcf\x11\xe0"
_CELL = re.compile(rb'c r="([A-Z]{1,3})(\d{1,7})"[^<>/]*>')
_MAX_EMPTY_CELLS = 200_000
"""A workbook is read with ``workbook`` instead of anydoc if a sheet has more empty cells than this.

anydoc builds a sheet's whole grid, however few cells have a value.
"""
_RTF_ESCAPE = re.compile(rb"\\[\\{}]")
_HEAD_BYTES = 4096


def convert_document(data: bytes, max_bytes: int) -> tuple[str, str]:
    """Return the format and the text of a file.

    Args:
        data: the file's content.
        max_bytes: the largest size to which a ZIP-based file may unpack.
    """
    anydoc = optional("anydoc", "reading office documents")
    original = data
    text_box_html = ""
    # A ZIP-based file is checked and preprocessed before anydoc reads it.
    if data.startswith(b"PK"):
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            check_package(archive, max_bytes)
            text_box_html = write_text_boxes(archive)
            data = prepare_package(archive) or data
            sheets = (name for name in archive.namelist() if name.startswith("xl/worksheets/"))
            if any(_count_empty_cells(archive.read(name)) > _MAX_EMPTY_CELLS for name in sheets):
                return "xlsx", write_whole_page(_write_large_workbook(original) + text_box_html)
    kind = anydoc.format_from_bytes(data)
    # Web applications often export HTML under the name of an office file.
    if kind is None and is_html(decode_html(data[:_HEAD_BYTES], None)[0]):
        return "html", write_whole_page(decode_html(data, None)[0])
    if kind == "rtf":
        _check_rtf(data)
        data = prepare_rtf(data)
    if kind == "xlsx" and data.startswith(OLE_SIGNATURE):  # anydoc gives this kind to .xls files too
        data = unhide_cells(data)
    try:
        # A password hides the format of a Microsoft Office file. The reader for any Office format reports the
        # encryption, so try the one for docx.
        document = anydoc.to_document(data, kind or ("docx" if data.startswith(OLE_SIGNATURE) else None))
    except anydoc.EncryptedError as error:
        raise ConversionError("encrypted", "the file has a password or DRM") from error
    except anydoc.UnsupportedError as error:
        raise ConversionError("damaged", "the file's content does not match its extension") from error
    except anydoc.ResourceLimitError as error:
        if kind == "xlsx" and data.startswith(b"PK"):
            return kind, write_whole_page(_write_large_workbook(original) + text_box_html)
        raise ConversionError("too_complex", str(error)) from error
    return kind, write_whole_page(write_html(document) + text_box_html)


def _check_rtf(data: bytes) -> None:
    """Raise ``ConversionError`` if an RTF file is truncated.

    Some programs forget a brace, so unclosed groups count only if the file does not end with a brace.
    """
    if not data.rstrip(b"\0\x1a \t\r\n").endswith(b"}"):
        plain = _RTF_ESCAPE.sub(b"", data)
        if plain.count(b"{") > plain.count(b"}"):
            raise ConversionError("damaged", "the file ends too early")


def _count_empty_cells(sheet: bytes) -> int:
    """Return the number of empty cells in a sheet's grid, up to its last used row and column."""
    column_number = optional("openpyxl.utils", "Excel files").column_index_from_string
    width = height = num_cells = 0
    for match in _CELL.finditer(sheet):
        width = max(width, column_number(match[1].decode()))
        height = max(height, int(match[2]))
        num_cells += 1
    return width * height - num_cells


def _write_large_workbook(data: bytes) -> str:
    """Return the visible sheets of a workbook as HTML, reading them without anydoc."""
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        workbook = Workbook(archive)
        sheets = ((sheet.name, _read_texts(workbook, sheet)) for sheet in workbook.sheets if sheet.is_visible)
        return "".join(_write_sheet(title, rows) for title, rows in sheets if rows)


def _read_texts(workbook: Workbook, sheet: Sheet) -> list[dict[int, str]]:
    """Return the non-empty rows of a sheet. A row maps column numbers to the texts of its cells."""
    rows = []
    for row in workbook.read_rows(sheet):
        cells = zip(row.columns, row.formats, row.texts, strict=True)
        rows.append({column: text for column, mark, text in cells if mark not in (EMPTY_RESULT, UNCOMPUTED)})
    return list(filter(None, rows))


def _write_sheet(title: str, rows: list[dict[int, str]]) -> str:
    """Return a sheet as an HTML heading and table, without the columns that are entirely empty."""
    position_of_column = {column: place for place, column in enumerate(sorted(set().union(*rows)))}
    parts = []
    for row in rows:
        parts.append("<tr>")
        next_position = 0
        for column, text in row.items():
            if gap := position_of_column[column] - next_position:
                parts.append(f'<td colspan="{gap}">')
            parts.append(f"<td>{escape(text)}")
            next_position = position_of_column[column] + 1
    return f"<h2>{escape(title)}</h2><table>{''.join(parts)}</table>"
