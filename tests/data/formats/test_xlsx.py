"""The reader turns the rows of an Excel workbook into documents, without rounding values."""

import datetime
import zipfile
from dataclasses import replace

import openpyxl
import pytest
from entries import make_recipe

from tokenmill.backends.local import LocalExecutor
from tokenmill.data.formats import stored_sheets, xlsx
from tokenmill.data.formats.account import Account, SheetStore
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import FormatError, InputError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.jobs.job import Job, Piece

SHEET = "xl/worksheets/sheet1.xml"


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


def save_rows(path, rows):
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    book.save(path)
    return path


def edit_sheet(path, old, new):
    with zipfile.ZipFile(path) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    assert old in members[SHEET]
    members[SHEET] = members[SHEET].replace(old, new)
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in members.items():
            archive.writestr(name, data)


def test_stray_xlsx_cell_pads_no_rows(tmp_path):
    path = save_rows(tmp_path / "a.xlsx", [["text", "n"], ["a", 1], ["b", None]])
    stray_row = b'<row r="200000"><c r="A200000"><v>7</v></c><c r="XFD200000"><v>1</v></c></row>'
    edit_sheet(path, b"</sheetData>", stray_row + b"</sheetData>")
    documents = read(path)
    assert [each.id for each in documents] == ["a.xlsx/0", "a.xlsx/1", "a.xlsx/199998"]
    assert [each.metadata["Unnamed: 16383"] for each in documents] == [None, None, 1]
    assert list(documents[0].metadata) == ["n", "Unnamed: 16383"]


def test_xlsx_cells_without_references_and_with_runs_are_read(tmp_path):
    path = save_rows(tmp_path / "a.xlsx", [["text", "n"]])
    runs = b'<r><t>10</t></r><r><rPr><vertAlign val="superscript"/></rPr><t>6</t></r><rPh><t>aid</t></rPh>'
    row = b'<row><c t="inlineStr"><is>%s</is></c><c><f>1+1</f><v>2</v></c></row>' % runs
    edit_sheet(path, b"</sheetData>", row + b"</sheetData>")
    assert [(each.text, each.metadata) for each in read(path)] == [("10^6", {"n": 2})]
    edit_sheet(path, b"<row>", b'<row r="1">')
    with pytest.raises(InputError, match="the row 1 follows the row 1"):
        read(path)


def test_xlsx_that_could_unpack_beyond_the_limit_is_refused(tmp_path):
    path = save_rows(tmp_path / "a.xlsx", [["text"], *[["a" * 30_000]] * 4])
    assert path.stat().st_size < 100_000
    edit_sheet(path, b"</sheetData>", b" " * 100_000 + b"</sheetData>")
    with pytest.raises(InputError, match=r"(?s)too large.*a\.xlsx.*unpacks to.*max_unpacked_bytes=N"):
        read(path, max_unpacked_bytes=100_000)
    edit_sheet(path, b"<worksheet", b'<!DOCTYPE a [<!ENTITY e "e">]><worksheet')
    with pytest.raises(InputError, match="declares a document type"):
        read(path)


def test_preview_reads_on_if_merged_cells_complete_the_header(tmp_path, monkeypatch):
    monkeypatch.setattr(xlsx, "SAMPLE_ROWS", 4)
    path = save_rows(tmp_path / "a.xlsx", [["text"], [None, "question", "answer"], *[["a", "b", "c"]] * 3])
    edit_sheet(path, b"</sheetData>", b'</sheetData><mergeCells><mergeCell ref="A1:A2"/></mergeCells>')
    options = {"more_text_keys": ("question",)}
    assert read(path, Account(is_preview=True), **options)[0].text == "a\nb"


def test_stored_sheet_serves_later_jobs_until_the_last_one_or_a_change(tmp_path, monkeypatch):
    def read_in_job(*, is_needed_later, **options):
        store = SheetStore(str(tmp_path / "sheets"), is_needed_later)
        account = Account(find_sheet_store=lambda piece: store, keeps_rows=lambda: True, **options)
        return [(each.id, each.text, each.metadata, each.row_layout) for each in read(path, account)]

    path = save_rows(tmp_path / "a.xlsx", [["text", "n"], ["old", 1]])
    read_in_job(is_needed_later=True, is_removed=lambda document: False)
    assert not (tmp_path / "sheets").exists()
    read_in_job(is_needed_later=True)
    save_rows(path, [["text", "n"], ["a", 0.5], ["b", "#REF!"], ["c", datetime.date(2024, 2, 1)]])
    parsed = read_in_job(is_needed_later=True)
    assert [text for _, text, _, _ in parsed] == ["a", "c"]
    monkeypatch.delattr(stored_sheets, "read_sheet")
    assert read_in_job(is_needed_later=False) == parsed
    assert len(list((tmp_path / "sheets").iterdir())) == 1  # that of the old workbook


def test_driver_deletes_the_stored_sheets_that_jobs_have_left(tmp_path):
    (tmp_path / "input").mkdir()
    (tmp_path / "input" / "a.txt").write_text("a line\n")
    recipe = make_recipe(tmp_path / "input", shards=1)
    recipe = replace(recipe, jobs=recipe.jobs[:1])
    run_recipe(recipe, str(tmp_path / "run"), LocalExecutor())
    sheets = tmp_path / "run" / "sheets"
    sheets.mkdir()
    (sheets / f"{'0' * 64}.zst").write_text("personal data")
    run_recipe(recipe, str(tmp_path / "run"), LocalExecutor())
    assert not sheets.exists()


@pytest.mark.parametrize(("last_cell", "problem"), [("=2+2", "contain no documents"), (4, "too much")])
def test_error_for_formulas_without_values_names_the_cell_and_the_fix(tmp_path, last_cell, problem):
    book = openpyxl.Workbook()
    for row in [["text", "n"], ["One.", "=1+1"], ["Two.", last_cell]]:
        book.active.append(row)
    book.save(tmp_path / "a.xlsx")
    account = Account()
    read(tmp_path / "a.xlsx", account)
    with pytest.raises(FormatError, match=problem) as caught:
        account.check(Job(name="clean", entry="tokenmill.data.pipeline.run"))
    assert "the formula in B2 has no value" in caught.value.got
    assert caught.value.fix.startswith("open the workbook in a spreadsheet program")
