"""Parse the cells of an Excel workbook in one pass, at a cost that depends only on the stored cells.

The ``xlsx`` reader uses this module, and so does ``documents`` for a workbook that is too large for anydoc.
No library fits: calamine gives no number formats and allocates a sheet's whole grid, and openpyxl pads its
rows and needs one pass each for values, formulas and merged cells. openpyxl still decodes dates here.

Source: ECMA-376, part 1, chapter 18 (SpreadsheetML).
"""

import functools
import itertools
import posixpath
import zipfile
from collections.abc import Iterator, Sequence
from typing import NamedTuple
from xml.etree import ElementTree
from xml.etree.ElementTree import Element
from xml.parsers import expat

from tokenmill.base.extras import optional
from tokenmill.data.extraction.office.cells import format_date, format_number, format_raised, unescape_text

# The next three values stand in for a cell's number format. XML has no NUL, so no real format equals them.
ERROR = "\0error"
"""Marks a cell whose text is an error value, such as ``#REF!``."""
UNCOMPUTED = "\0uncomputed"
"""Marks a cell with a formula that has no saved value."""
EMPTY_RESULT = "\0empty"
"""Marks a cell with a formula whose saved value is an empty text."""
_GENERAL = "General"
_MAX_ROW_NUMBER = 2**31
"""Excel has fewer rows, but not every program keeps to its limit."""
_PROLOG_BYTES = 1024
_Shape = tuple[tuple[int, ...], tuple[str, ...]]


class SheetRow(NamedTuple):
    """The cells of a row that have a value or a formula, from left to right."""

    number: int
    """The row's number in its sheet, counted from 1."""
    columns: tuple[int, ...]
    """The column of each cell, counted from 0."""
    formats: tuple[str, ...]
    """The number format of each cell, or a mark such as ``ERROR``. A text cell has ""."""
    texts: Sequence[str]


class Sheet(NamedTuple):
    """A sheet of cells, and the member of the archive that holds it."""

    name: str
    member: str
    is_visible: bool


class Workbook:
    """The sheets of an ``.xlsx`` file. Damage raises errors of zipfile and XML, or built-in ones."""

    def __init__(self, archive: zipfile.ZipFile) -> None:
        self._archive = archive
        self._members = {name.lower(): name for name in archive.namelist()}  # the format ignores case
        main_member = dict(self._read_relations("").values())["officeDocument"]
        root = self._read_tree(main_member)
        if root.tag.rpartition("}")[2] != "workbook":
            raise ValueError("the file holds another kind of document")
        self._namespace = root.tag.removesuffix("workbook")  # strict files have their own

        relations = self._read_relations(main_member)
        self.sheets = list(_list_sheets(root, relations))
        member_by_type = dict(relations.values())
        self._formats = self._read_number_formats(member_by_type.get("styles", ""))
        self._strings: list[str] = []
        self._unread_strings = self._read_shared_strings(member_by_type.get("sharedStrings", ""))

        self._dates = optional("openpyxl.utils.datetime", "Excel files")
        is_from_1904 = any(
            properties.get("date1904") in ("1", "true") for properties in root.iterfind("{*}workbookPr")
        )
        self._epoch = self._dates.MAC_EPOCH if is_from_1904 else self._dates.WINDOWS_EPOCH
        numbers = optional("openpyxl.styles.numbers", "Excel files")
        self._date_formats = set(filter(numbers.is_date_format, set(self._formats)))
        self._duration_formats = set(filter(numbers.is_timedelta_format, self._date_formats))

    def read_rows(self, sheet: Sheet, merged_ranges: list[str] | None = None) -> Iterator[SheetRow]:
        """Yield the rows of a sheet that have a value or a formula.

        The sheet's merged ranges, such as ``A1:B2``, are appended to ``merged_ranges``. A file stores them
        after the last row.
        """
        row_tag = f"{self._namespace}row"
        merged_tag = f"{self._namespace}mergeCell"
        shapes: dict[_Shape, _Shape] = {}  # most rows can share their columns and formats
        number = last_number = 0
        for _, element in self._parse(sheet.member):
            if element.tag == row_tag:
                number = int(float(element.get("r", number + 1)))
                columns, formats, texts = self._read_cells(element)
                element.clear()
                if not texts:
                    continue
                if not last_number < number <= _MAX_ROW_NUMBER:
                    raise ValueError(f"the row {number} follows the row {last_number}")
                last_number = number
                shape = (tuple(columns), tuple(formats))
                yield SheetRow(number, *shapes.setdefault(shape, shape), tuple(texts))
            elif element.tag == merged_tag and merged_ranges is not None:
                merged_ranges.append(element.attrib["ref"])

    def check_strings(self) -> None:
        """Read the shared strings that no cell has needed yet, since their checksum is tested at the end."""
        self._strings += self._unread_strings

    def _read_cells(self, row: Element) -> tuple[list[int], list[str], list[str]]:
        """Return the columns, formats and texts of a row's cells, without those that have only a style."""
        value_tag = f"{self._namespace}v"
        strings = self._strings
        columns = []
        formats = []
        texts = []
        column = -1
        for cell in row:
            reference = cell.get("r")
            column = _find_column(reference.rstrip("0123456789")) if reference else column + 1
            kind = cell.get("t", "n")
            value = cell.findtext(value_tag)
            inline = cell.find(f"{self._namespace}is") if kind == "inlineStr" else None
            number_format = ""
            if kind == "s" and value:
                index = int(value)
                if index >= len(strings):
                    strings += itertools.islice(self._unread_strings, index + 1 - len(strings))
                text = strings[index]
            elif inline is not None:
                text = unescape_text(self._join_runs(inline))
            elif value:
                text, number_format = self._format_value(value, kind, cell.get("s") or "0")
            elif cell.find(f"{self._namespace}f") is not None:
                text = ""
                number_format = UNCOMPUTED if kind == "n" else EMPTY_RESULT
            else:
                continue
            columns.append(column)
            formats.append(number_format)
            texts.append(text)
        return columns, formats, texts

    def _format_value(self, value: str, kind: str, style: str) -> tuple[str, str]:
        """Return the text and the format of a cell, given its attributes ``t`` and ``s``."""
        if kind not in ("n", "b", "d"):
            return unescape_text(value), ERROR if kind == "e" else ""
        number_format = self._formats[int(style)]
        if kind == "b":
            return "TRUE" if int(value) else "FALSE", number_format
        if kind == "d":
            return format_date(self._dates.from_ISO8601(value)), number_format
        number = float(value) if "." in value or "e" in value or "E" in value else int(value)
        if number_format not in self._date_formats:
            return format_number(number, number_format), number_format
        try:
            date = self._dates.from_excel(number, self._epoch, number_format in self._duration_formats)
        except (OverflowError, ValueError):  # no date has this number
            return "#VALUE!", ERROR
        return format_date(date), number_format

    def _join_runs(self, string: Element) -> str:
        """Return a string's text, which may consist of runs in several styles, without its reading aids."""
        text_tag = f"{self._namespace}t"
        text = string.findtext(text_tag, "")
        runs = [run for run in string.findall(f"{self._namespace}r") if run.findtext(text_tag)]
        for is_raised, group in itertools.groupby(runs, _is_raised):
            joined = "".join(run.findtext(text_tag, "") for run in group)
            text += format_raised(joined) if is_raised else joined
        return text

    def _read_shared_strings(self, member: str) -> Iterator[str]:
        """Yield the table of strings that the cells of all sheets refer to by index."""
        if member.lower() not in self._members:
            return
        string_tag = f"{self._namespace}si"
        for _, element in self._parse(member):
            if element.tag == string_tag:
                text = self._join_runs(element).replace("x005F_", "")  # _x005F_ is an escaped underscore
                element.clear()
                yield unescape_text(text)

    def _read_number_formats(self, member: str) -> list[str]:
        """Return the number format of each style."""
        if member.lower() not in self._members:
            return [_GENERAL]
        root = self._read_tree(member)
        codes = dict(optional("openpyxl.styles.numbers", "Excel files").BUILTIN_FORMATS)
        for custom in root.iterfind("{*}numFmts/{*}numFmt"):
            codes[int(custom.attrib["numFmtId"])] = custom.get("formatCode", _GENERAL)
        styles = root.iterfind("{*}cellXfs/{*}xf")
        return [codes.get(int(style.get("numFmtId", 0)), _GENERAL) for style in styles] or [_GENERAL]

    def _read_relations(self, member: str) -> dict[str, tuple[str, str]]:
        """Return the type and the name of each member that ``member`` refers to, by the reference's id."""
        folder, name = posixpath.split(member)
        relations = {}
        for relation in self._read_tree(posixpath.join(folder, "_rels", f"{name}.rels")):
            target = posixpath.normpath(posixpath.join(folder, relation.attrib["Target"])).lstrip("/")
            relations[relation.attrib["Id"]] = (relation.attrib["Type"].rpartition("/")[2], target)
        return relations

    def _read_tree(self, member: str) -> Element:
        _, root = list(self._parse(member))[-1]  # the root ends last
        return root

    def _parse(self, member: str) -> Iterator[tuple[str, Element]]:
        """Yield an event with each XML element of a member, when the element ends."""
        name = self._members.get(member.lower(), member)
        _refuse_document_type(self._archive, name)
        with self._archive.open(name) as file:
            yield from ElementTree.iterparse(file)  # noqa: S314 - it has no entities


def _list_sheets(workbook: Element, relations: dict[str, tuple[str, str]]) -> Iterator[Sheet]:
    """Yield the sheets that have cells, unlike those that only show a chart."""
    for sheet in workbook.iterfind("{*}sheets/{*}sheet"):
        reference = next((value for name, value in sheet.items() if name.endswith("}id")), "")
        if not reference:  # a leftover of a module with macros
            continue
        kind, member = relations[reference]
        if kind != "chartsheet":
            yield Sheet(sheet.attrib["name"], member, sheet.get("state", "visible") == "visible")


def _refuse_document_type(archive: zipfile.ZipFile, member: str) -> None:
    """Raise ``ValueError`` if XML declares a document type, whose entities could expand beyond any limit."""
    started: list[str] = []

    def refuse(*_: object) -> None:
        raise ValueError(f"{member} declares a document type")

    parser = expat.ParserCreate()
    parser.StartDoctypeDeclHandler = refuse
    parser.StartElementHandler = lambda name, _: started.append(name)
    block_bytes = _PROLOG_BYTES
    with archive.open(member) as file:
        while block := file.read(block_bytes):
            parser.Parse(block)
            if started:
                return
            block_bytes *= 2  # expat parses an unfinished comment again with each block


def _is_raised(run: Element) -> bool:
    return run.find("{*}rPr/{*}vertAlign[@val='superscript']") is not None


@functools.cache
def _find_column(letters: str) -> int:
    """Return the index of a column such as ``AB``, counted from 0."""
    return int(optional("openpyxl.utils", "Excel files").column_index_from_string(letters)) - 1
