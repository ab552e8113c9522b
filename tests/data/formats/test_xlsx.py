"""The reader turns the rows of an Excel workbook into documents, without rounding values."""

import datetime

import openpyxl
import pytest

from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Piece


def read(path, account=None, **options):
    size = path.stat().st_size
    piece = Piece(url=str(path), name=path.name, file_index=0, start=0, end=size, num_bytes=size)
    return list(read_documents([piece], ReaderConfig(**options), account))


def test_xlsx_cells_are_formatted_as_text_and_formula_or_error_cells_count_as_broken(tmp_path):
    book = openpyxl.Workbook()
    rows = [
        ["A title"],
        [],
        ["Text", "n"],
        ['é; "a",\nb', 1],
        [],
        [0.1 + 0.2, 2],
        [datetime.date(2024, 2, 1), 3],
    ]
    for row in [*rows, [0.15, 4], [501, 5], ["=1+1", 6], ["#REF!", 7]]:
        book.active.append(row)
    book.active["A8"].number_format = "0%"
    book.active["A9"].number_format = "00000"
    book.create_sheet("empty")
    book.save(tmp_path / "a.xlsx")
    account = Account()
    documents = read(tmp_path / "a.xlsx", account)
    assert [each.text for each in documents] == ['é; "a",\nb', "0.3", "2024-02-01", "15%", "00501"]
    assert [each.metadata["n"] for each in documents] == [1, 2, 3, 4, 5]
    assert account.broken == {"cell": 2}


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("value", "number_format", "text"),
    [
        (12.5, '"$"#,##0.00', "$12.50"),
        (-1234.567, r'_("$"* #,##0.00_);_("$"* \(#,##0.00\)', "-$1,234.567"),
        (3, r"#,##0.00\ [$€-407]", "3.00 €"),
        (30, r"[$CHF]\ 0", "CHF 30"),
        (42, '"INV"0000', "INV0042"),
        (12.5, "[$-409]0.00", "12.5"),
        (12.5, r"#,##0.00\ _€", "12.5"),
        (5000, '"$"0,"K"', "5000"),
    ],
)
def test_xlsx_amount_keeps_its_currency(tmp_path, value, number_format, text):
    book = openpyxl.Workbook()
    for row in [["text", "n"], [value, 1]]:
        book.active.append(row)
    book.active["A2"].number_format = number_format
    book.save(tmp_path / "a.xlsx")
    assert [each.text for each in read(tmp_path / "a.xlsx", Account())] == [text]


def test_xlsx_reader_rejects_ambiguous_or_unknown_sheet_and_truncated_workbook(tmp_path):
    book = openpyxl.Workbook()
    for sheet in (book.active, book.create_sheet("more")):
        sheet.append(["text"])
        sheet.append([sheet.title])
    path = tmp_path / "a.xlsx"
    book.save(path)
    with pytest.raises(InputError, match=r"(?s)several sheets.*'Sheet', 'more'.*reader.sheet=NAME"):
        read(path)
    with pytest.raises(InputError, match="no such sheet"):
        read(path, sheet="less")
    assert [each.text for each in read(path, sheet="more")] == ["more"]
    path.write_bytes(path.read_bytes()[:500])
    with pytest.raises(InputError, match="a workbook cannot be read"):
        read(path)


def test_xlsx_cell_outside_the_table_is_tolerated_and_percentages_are_not_rounded(tmp_path):
    book = openpyxl.Workbook()
    for row in [["text", "n"], ["a", 1, None, "a remark"], [0.125, 2]]:
        book.active.append(row)
    book.active["A3"].number_format = "0%"
    book.save(tmp_path / "a.xlsx")
    account = Account()
    assert [each.text for each in read(tmp_path / "a.xlsx", account)] == ["a", "12.5%"]
    assert not account.broken


@pytest.mark.parametrize(
    ("text", "encoding"), [("Where is the café?", "cp1252"), ("Где находится ближайшее кафе?", "cp1251")]
)
def test_csv_reader_reports_a_non_utf8_file(tmp_path, text, encoding):
    (tmp_path / "a.csv").write_text(f"text\n{text}\n{text}\n", encoding=encoding)
    account = Account()
    read(tmp_path / "a.csv", account)
    assert account.other_encodings == {str(tmp_path / "a.csv")}


def test_merged_xlsx_cell_gives_its_value_to_every_row_it_spans(tmp_path):
    book = openpyxl.Workbook()
    rows = [["A title"], [], ["text", "system", "topic"], [], ["a", "S", "x"], ["b"], ["c", None, "y"], []]
    for row in [*rows, ["d", None, "z"], ["e", "#REF!"], ["f"]]:
        book.active.append(row)
    for cells in ("A1:C2", "A3:A4", "B3:B4", "C3:C4", "B5:B8", "C5:C6", "B10:B11"):
        book.active.merge_cells(cells)
    book.save(tmp_path / "a.xlsx")
    account = Account()
    documents = read(tmp_path / "a.xlsx", account)
    found = [(each.text, each.metadata.get("system") or "", each.metadata["topic"]) for each in documents]
    assert found == [("a", "S", "x"), ("b", "S", "x"), ("c", "S", "y"), ("d", "", "z")]
    assert account.broken == {"cell": 2}
