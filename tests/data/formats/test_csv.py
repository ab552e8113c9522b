import csv
import io
import json
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tokenmill.data.document import to_line
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Piece

Whole = Callable[..., tuple[Piece, ...]]


def test_csv_reader_reads_quoted_fields_and_counts_malformed_rows(tmp_path: Path, whole: Whole) -> None:
    path = tmp_path / "a.csv"
    path.write_bytes(
        b'\xef\xbb\xbfid,text,lang\r\n1,"two\nlines, ""quoted""",en\r\n\r\n2,three fields,too,many\n'
        b'3,caf\xe9,fr\n4,"stray" quote,en\n5,\xc3\xa9,fr\n6,"never closed,en\n'
    )
    account = Account()
    documents = list(read_documents(whole(path), None, account))
    assert [(d.id, d.text, d.metadata) for d in documents] == [
        ("1", 'two\nlines, "quoted"', {"lang": "en"}),
        ("3", "caf\ufffd", {"lang": "fr"}),
        ("5", "é", {"lang": "fr"}),
    ]
    assert account.broken == {"columns": 1, "csv": 2}


def test_csv_field_above_max_line_bytes_is_counted_as_too_long(tmp_path: Path, whole: Whole) -> None:
    path = tmp_path / "a.csv"
    path.write_bytes(b'text\n"' + b"many words\n" * 50 + b'"\nlast\n')
    account = Account()
    list(read_documents(whole(path), ReaderConfig(max_line_bytes=100), account))
    assert account.broken == {
        "too_long": 10,
        "csv": 2,
    }  # lines; what was the end of the field opens another one


def test_csv_without_the_text_column_fails_or_is_counted(tmp_path: Path, whole: Whole) -> None:
    path = tmp_path / "a.csv"
    path.write_text("id,body\n1,a\n2,b\n")
    with pytest.raises(InputError, match=r"text column was not found[\s\S]*id, body"):
        list(read_documents(whole(path)))
    account = Account()
    assert list(read_documents(whole(path), ReaderConfig(missing_column="count"), account)) == []
    assert account.broken == {"no_text": 2}


ROWS = [
    {"id": "7", "text": "Zoë's café – open.", "stars": 4.5, "open": True, "code": "007"},
    {"id": "8", "text": "Two\nlines, a comma; and “quotes”.", "stars": 3.0, "open": False, "code": "010"},
    {"id": "9", "text": "Plain.", "stars": None, "open": True, "code": "x"},
]


def table(delimiter: str = ",", ends: str = "\r\n", comma: bool = False) -> str:
    sink = io.StringIO(newline="")
    writer = csv.writer(sink, delimiter=delimiter, lineterminator=ends)
    writer.writerow(ROWS[0])
    for row in ROWS:
        cells = ["" if value is None else str(value) for value in row.values()]
        writer.writerow([cells[0], cells[1], cells[2].replace(".", ",") if comma else cells[2], *cells[3:]])
    return sink.getvalue()


FORMS = {
    "plain": table().encode(),
    "Excel, Unicode": table("\t").encode("utf-16"),
    "Excel, UTF-8": b"\xef\xbb\xbf" + table().encode(),
    "German Excel": b"\xef\xbb\xbfsep=;\r\n" + table(";", comma=True).encode(),
    "old Mac": table(ends="\r").encode(),
    "pipes": table("|", "\n").encode(),
    "UTF-32": table().encode("utf-32"),
    "title": ("Guests of the café\r\n\r\n" + table()).encode(),
    "capitals": table().replace("text", "Text ", 1).encode(),
    "blank rows": (table() + " \r\n,,,,\r\n").encode(),
    "trailing delimiters": table().replace("\r\n", ",,\r\n").encode(),
    "exponents": table().replace("4.5", "4.5E+00").encode(),
    "missing": table().replace("Plain.,,", "Plain.,#N/A,").encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_csv_is_read_in_the_dialects_that_programs_save(tmp_path: Path, whole: Whole, form: str) -> None:
    path = tmp_path / "a.csv"
    path.write_bytes(FORMS[form])
    account = Account()
    found = list(read_documents(whole(path), None, account))
    assert [{"id": d.id, "text": d.text, **d.metadata} for d in found] == ROWS
    assert (account.broken, account.skipped, account.noted) == ({}, {}, {})


def test_json_csv_and_parquet_of_the_same_rows_give_the_same_documents(tmp_path: Path, whole: Whole) -> None:
    (tmp_path / "a.json").write_text(json.dumps(ROWS))
    (tmp_path / "a.csv").write_text(table(ends="\n"))
    pq.write_table(pa.Table.from_pylist(ROWS), tmp_path / "a.parquet")
    found = [
        [to_line(document) for document in read_documents(whole(tmp_path / name))]
        for name in ("a.json", "a.csv", "a.parquet")
    ]
    assert found[0] == found[1] == found[2]
    assert len(found[0]) == len(ROWS)


def test_unclosed_csv_quote_counts_all_following_lines_as_broken(tmp_path: Path, whole: Whole) -> None:
    path = tmp_path / "a.csv"
    path.write_text('text\ngood\n"never closed\n' + "lost\n" * 50)
    account = Account()
    assert [document.text for document in read_documents(whole(path), None, account)] == ["good"]
    assert account.broken == {"csv": 51}


def test_returned_table_keeps_its_inner_empty_rows(tmp_path: Path, whole: Whole) -> None:
    (tmp_path / "a.csv").write_text("text,n\na,1\n,\n\nb,2\n,\n")
    documents = read_documents(whole(tmp_path / "a.csv"), None, Account(returns_table=lambda: True))
    assert [document.text for document in documents] == ["a", "", "b"]


def test_infinity_in_a_numeric_column_is_not_read_as_null(tmp_path: Path, whole: Whole) -> None:
    (tmp_path / "a.csv").write_text("text,n\na,1\nb,inf\n")
    assert [document.metadata["n"] for document in read_documents(whole(tmp_path / "a.csv"))] == [1, "inf"]
