"""The block ``where`` against SQLite, for every format of tables."""

import csv
import datetime
import json
import random
import shlex
import sqlite3
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet
import pytest

import tokenmill
from tokenmill.config.values import build
from tokenmill.data.document import Document, DocumentWriter
from tokenmill.data.filters.where import Prefilter, Where, WhereConfig
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.listing.file_formats import FILE_FORMATS

Rows = Sequence[Mapping[str, Any]]
Whole = Callable[..., tuple[Piece, ...]]
BIG = 9_007_199_254_740_993  # the first integer that a float cannot hold
CHOICES: Mapping[str, Sequence[Any]] = {
    "score": [0, 3, 10, -2, None],
    "share": [0.1, 0.7, 2.5, 1e-07, float("nan"), None],
    "price": [Decimal("1.10"), Decimal("12.00"), Decimal("0.30"), None],
    "user": [BIG - 1, BIG, 2**63 - 1, 2**63 - 2, None],
    "zip": ["007", "7", "01067", "1067", None],
    "lang": ["de", "en", "NA", "it's", "日本語", None],
    "paid": [True, False, None],
    "day": [datetime.date(2023, 12, 31), datetime.date(2024, 1, 31), datetime.date(2024, 2, 1), None],
    "first name": ["Ann", "ann", None],
}
VALUES: Mapping[str, Sequence[str]] = {
    "score": ["3", "-2", "2.5", "1e1"],
    "share": ["0.7", ".1", "1e-7", "2"],
    "price": ["1.1", "0.3", "2"],
    "user": [str(BIG), str(2**63 - 1)],
    "zip": ["'007'", "'1067'"],
    "lang": ["'de'", "'NA'", "'it''s'", "'日本語'"],
    "paid": ["true", "FALSE"],
    "day": ["'2024-01-31'", "'2024-01-01'"],
    '"first name"': ["'Ann'", "'b'"],
    "id": ["5", "17"],
    "text": ["'Text 3.'", "'Text 20.'"],
    "url": ["'https://example.org/1'"],
}
"""The values with which conditions compare each column."""


def make_rows() -> list[dict[str, Any]]:
    draw = random.Random(1)
    return [
        {"id": number, "text": f"Text {number}.", "url": f"https://example.org/{number % 3}"}
        | {name: draw.choice(choices) for name, choices in CHOICES.items()}
        for number in range(40)
    ]


def draw_condition(draw: random.Random, depth: int) -> str:
    if depth and draw.random() < 0.8:
        left = draw_condition(draw, depth - 1)
        right = draw_condition(draw, depth - 1)
        return draw.choice([f"{left} and {right}", f"{left} OR {right}", f"({left})", f"not {left}"])
    column = draw.choice(list(VALUES))
    first, second = draw.choices(VALUES[column], k=2)
    operator = draw.choice(["=", "==", "!=", "<>", "<", "<=", ">", ">="])
    if column == "zip":  # SQLite would order these digits by their letters
        operator = draw.choice(["=", "!="])
    tests = ["is null", "is not null", f"in ({first}, {second})", f"not in ({first})"]
    return f"{column} {draw.choice([*tests, *[f'{operator} {first}'] * 6])}"


def write_csv(path: Path, rows: Rows, delimiter: str = ",", encoding: str = "utf-8") -> None:
    with path.open("w", newline="", encoding=encoding) as file:
        writer = csv.DictWriter(file, list(rows[0]), delimiter=delimiter)
        writer.writeheader()
        writer.writerows(rows)


def write_json_lines(path: Path, rows: Rows) -> None:
    sparse = ({name: value for name, value in row.items() if value is not None} for row in rows)
    path.write_text("".join(json.dumps(row, default=str) + "\n" for row in sparse))


def write_workbook(path: Path, rows: Rows) -> None:
    workbook = pytest.importorskip("openpyxl").Workbook()
    workbook.active.append(list(rows[0]))
    for row in rows:
        # Excel has neither NaN nor 64-bit integers, so people keep these as texts.
        as_texts = {name: str(row[name]) for name in ("user", "share") if row[name] is not None}
        workbook.active.append(list({**row, **as_texts}.values()))
    workbook.save(path)


WRITERS: Mapping[str, Callable[[Path, Rows], None]] = {
    "csv": write_csv,
    "excel.csv": lambda path, rows: write_csv(path, rows, ";", "utf-8-sig"),
    "tsv": lambda path, rows: write_csv(path, rows, "\t"),
    "jsonl": write_json_lines,
    "parquet": lambda path, rows: pyarrow.parquet.write_table(pa.Table.from_pylist(rows), path),
    "arrow": lambda path, rows: pyarrow.feather.write_feather(pa.Table.from_pylist(rows), path),
    "xlsx": write_workbook,
}


@pytest.fixture
def read(whole: Whole) -> Callable[..., list[Document]]:
    """Reads a file as a job does, with the layouts of its rows."""

    def read_file(path: Path, **options: Any) -> list[Document]:
        return list(read_documents(whole(path), ReaderConfig(**options), Account(keeps_rows=lambda: True)))

    return read_file


def select(condition: str, documents: Iterable[Document], **options: Any) -> list[str]:
    block = Where(WhereConfig(condition=condition, **options))
    return [document.id for document in block.run(iter(documents))]


def select_values(condition: str, values: Sequence[Any], **options: Any) -> list[Any]:
    documents = [Document(str(index), "", metadata={"x": value}) for index, value in enumerate(values)]
    return [values[int(index)] for index in select(condition, documents, **options)]


def open_database(rows: Rows) -> sqlite3.Connection:
    database = sqlite3.connect(":memory:")
    database.execute("create table rows ({})".format(", ".join(f'"{name}"' for name in rows[0])))
    for row in rows:
        price = None if row["price"] is None else float(row["price"])
        plain = {**row, "price": price, "day": row["day"] and str(row["day"])}
        database.execute(f"insert into rows values ({', '.join('?' * len(row))})", list(plain.values()))
    return database


@pytest.mark.parametrize(
    "extension",
    [pytest.param(name, marks=() if name == "csv" else pytest.mark.not_quick) for name in WRITERS],
)
def test_where_block_keeps_the_same_rows_as_sqlite(
    extension: str, tmp_path: Path, read: Callable[..., list[Document]]
) -> None:
    rows = make_rows()
    WRITERS[extension](tmp_path / f"rows.{extension}", rows)
    documents = read(tmp_path / f"rows.{extension}")
    with (tmp_path / "stored.jsonl.zst").open("wb") as file:  # as a later job finds them
        writer = DocumentWriter(file)
        writer.write_batch(documents)
        writer.close()
    stored = read(tmp_path / "stored.jsonl.zst")

    database = open_database(rows)
    draw = random.Random(extension)
    for number in range(100):
        condition = draw_condition(draw, number % 4)
        expected = [str(row[0]) for row in database.execute(f"select id from rows where {condition}")]
        missing = "count" if extension == "jsonl" else "stop"  # its lines leave out some nulls
        found = select(condition, stored if number % 3 else documents, missing_column=missing)
        assert found == expected, condition
    database.close()


def test_where_tests_cover_every_row_file_format() -> None:
    assert {form.name for form in FILE_FORMATS if form.holds == "rows"} <= WRITERS.keys()


@pytest.mark.not_quick
def test_where_block_in_a_later_job_selects_by_parquet_partitions_like_pandas(tmp_path: Path) -> None:
    rows = [
        {"id": f"row-{number}", "text": "Text.", "lang": "de" if number % 2 else "en", "month": number % 12}
        for number in range(48)
    ]
    pyarrow.parquet.write_to_dataset(pa.Table.from_pylist(rows), tmp_path / "data", ["lang", "month"])
    condition = "lang == 'de' and month >= 9"
    first = {"entry": "tokenmill.data.pipeline.run", "inputs": {"documents": "data"}}
    blocks = [{"kind": "where", "condition": condition}]
    second = first | {"inputs": {"documents": "first.documents"}, "config": {"blocks": blocks}}
    recipe = {"name": "a", "inputs": {"data": f"{tmp_path}/data"}, "jobs": {"first": first, "second": second}}
    (tmp_path / "recipe.yaml").write_text(json.dumps(recipe))
    tokenmill.run(tmp_path / "recipe.yaml", tmp_path / "run", executor="local")
    kept = [document.id for document in tokenmill.read_documents(str(tmp_path / "run"))]
    assert sorted(kept) == sorted(pa.Table.from_pylist(rows).to_pandas().query(condition)["id"])


@pytest.mark.not_quick
def test_where_block_uses_parquet_types_for_null_structs_and_decimals(
    tmp_path: Path, read: Callable[..., list[Document]]
) -> None:
    meta = pa.array([None], pa.struct({"score": pa.int64()}))
    table = pa.table({"id": ["a"], "text": ["One."], "meta": meta, "price": [Decimal("10.00")]})
    pyarrow.parquet.write_table(table, tmp_path / "rows.parquet")
    documents = read(tmp_path / "rows.parquet")
    assert select("meta.score is null", documents) == ["a"]
    with pytest.raises(InputError, match="cannot be compared"):
        select("price > '3'", documents)


def test_where_block_refers_to_id_text_and_url_columns_by_their_original_names(
    tmp_path: Path, read: Callable[..., list[Document]]
) -> None:
    path = tmp_path / "rows.csv"
    path.write_text("key,body,link,id,text\n007,One.,http://a,1,x\n8,Two.,,2,y\n")
    documents = read(path, id_key="key", text_key="body", url_key="link")
    for condition in ("key = '007'", "key = 7", "body = 'One.'", "link is not null", "id = 1", "text = 'x'"):
        assert select(condition, documents) == ["007"], condition


def test_where_block_prefers_the_users_column_over_a_block_score_of_the_same_name(
    tmp_path: Path, read: Callable[..., list[Document]]
) -> None:
    path = tmp_path / "rows.csv"
    path.write_text("id,text,score\na,One.,1\nb,Two.,5\n")
    documents = read(path)
    for document, score in zip(documents, (0.9, 0.1), strict=True):
        document.annotate({"score": score, "languages": {"de": score}})
    assert select("score >= 3", documents) == ["b"]
    assert select("tokenmill_score > 0.5", documents) == ["a"]
    assert select("languages.de > 0.5", documents) == ["a"]


@pytest.mark.parametrize("path", ["meta.a.b", '"meta.a".b', '"meta.a.b"', "metadata.meta.a.b"])
def test_where_block_resolves_dotted_paths_in_nested_flat_and_json_values(path: str) -> None:
    forms = [{"meta": {"a": {"b": 1}}}, {"meta.a.b": 1}, {"meta": '{"a.b": 1}'}, {"meta": None}, {"meta": 1}]
    documents = [Document(str(index), "", metadata=form) for index, form in enumerate(forms)]
    assert select(f"{path} = 1", documents, missing_column="count") == ["0", "1", "2"]
    assert select(f"{path} is null", documents) == ["3", "4"]


def test_where_block_parses_csv_numbers_with_commas_padding_and_missing_markers(
    tmp_path: Path, read: Callable[..., list[Document]]
) -> None:
    path = tmp_path / "rows.csv"
    path.write_text("id;text;comma;padded;limit\na;One.;4,5;007;inf\nb;Two.;n/a;n/a;1\nc;Three.;2;1.10 ;\n")
    documents = read(path)
    assert select("comma > 4", documents) == ["a"]
    assert select("comma is null", documents) == ["b"]
    assert select("padded in (7, 1.1)", documents) == ["a", "c"]
    assert select("limit > 1e300", documents) == ["a"]
    assert select("limit is null", documents) == ["c"]
    with pytest.raises(InputError, match="cannot be compared"):
        select("comma > '4'", documents)


@pytest.mark.not_quick
def test_where_block_compares_float32_and_timestamps_like_pandas(
    tmp_path: Path, read: Callable[..., list[Document]]
) -> None:
    times = [datetime.datetime(2024, 1, 31, hour, tzinfo=datetime.UTC) for hour in (0, 12, 23)]
    table = pa.table(
        {
            "id": ["a", "b", "c"],
            "text": ["One.", "Two.", "Three."],
            "score": pa.array([0.1, 0.7, float("inf")], pa.float32()),
            "naive": pa.array([time.replace(tzinfo=None) for time in times], pa.timestamp("ns")),
            "zoned": pa.array(times, pa.timestamp("us", "+01:00")),
        }
    )
    pyarrow.parquet.write_table(table, tmp_path / "rows.parquet")
    documents = read(tmp_path / "rows.parquet")
    frame = table.to_pandas()
    conditions = ["score >= 0.7", "score <= 0.1", "naive <= '2024-01-31'", "naive < '2024-01-31T12:00:01'"]
    for condition in (*conditions, "zoned >= '2024-01-31 12:30Z'"):
        assert select(condition, documents) == list(frame.query(condition)["id"]), condition
    assert select("zoned >= '2024-02-01'", documents) == list(frame["id"][frame["zoned"] >= "2024-02-01"])


@pytest.mark.parametrize(
    ("condition", "fitting", "unfitting"),
    [
        ("x > 3", 4, "high"),
        ("x > 3", "4", True),
        ("x != 'a'", "b", 1),
        ("x != 'a'", "b", ["b"]),
        ("x = true", "TRUE", 1),
        ("x > '2024-01-01'", "2024-01-31T00:00:00Z", "soon"),
    ],
)
def test_where_block_fails_on_a_cell_of_the_wrong_type_unless_told_to_count_it(
    condition: str, fitting: Any, unfitting: Any
) -> None:
    with pytest.raises(InputError, match=r"'x' cannot be compared(?s:.*)document 1(?s:.*)wrong_type=count"):
        select_values(condition, [fitting, unfitting])
    assert select_values(condition, [fitting, unfitting, None], wrong_type="count") == [fitting]


@pytest.mark.not_quick
def test_where_block_compares_formatted_workbook_cells_like_pandas(
    tmp_path: Path, read: Callable[..., list[Document]]
) -> None:
    formats = ["0%", "0.00%", '"$"#,##0.00', "#,##0 [$€-407]", '"SEK" 0', "#,##0", "00000", "$#,##0;($#,##0)"]
    names = [f"c{index}" for index in range(len(formats))]
    workbook = pytest.importorskip("openpyxl").Workbook()
    workbook.active.append(["id", "text", *names])
    for index, number in enumerate([0.06, 1, 0.7, 0.07, 1446.18, 1446, 1.446, -2000, 0, 1e-9, None]):
        workbook.active.append([index, "Text.", *[number] * len(formats)])
        for cell, number_format in zip(workbook.active[index + 2][2:], formats, strict=True):
            cell.number_format = number_format
    workbook.save(tmp_path / "rows.xlsx")
    documents = read(tmp_path / "rows.xlsx")
    with (tmp_path / "stored.jsonl.zst").open("wb") as file:
        writer = DocumentWriter(file)
        writer.write_batch(documents)
        writer.close()
    stored = read(tmp_path / "stored.jsonl.zst")

    frame = pytest.importorskip("pandas").read_excel(tmp_path / "rows.xlsx", dtype={"id": str})
    for name in names:
        for test in (">= 0.5", "== 0.07", ">= 1000", "< 0", "<= 1.446", "in (1, 1446)"):
            expected = list(frame.query(f"{name} {test}")["id"])
            assert select(f"{name} {test}", documents) == expected, (name, test)
            assert select(f"{name} {test}", stored) == expected, (name, test)
        assert select(f"{name} >= '50%'", stored) == select(f"{name} >= 0.5", stored)


@pytest.mark.parametrize(
    ("number", "texts"),
    [
        ("0.065", ["6.5%", "6,5 %", "0,065"]),
        ("0.12345", ["12.345%"]),
        (
            "1446.18",
            [" $1,446.18 ", "1,446.18", "1.446,18 €", "1\u202f446,18", "CHF 1'446.18", "R$ 1.446,18"],
        ),
        ("1446", ["$1,446", "£1,446", "1446 EUR", "1 446 €"]),
        ("1234567", ["1,234,567", "1.234.567 €"]),
        ("-5", ["-$5.00", "$-5", "($5.00)", " $(5.00)", "-5,00 €", "-500%"]),
        ("0", [" $-   ", "- €"]),
    ],
)
def test_where_block_reads_numbers_as_spreadsheets_export_them(number: str, texts: list[str]) -> None:
    assert select_values(f"x = {number}", [*texts, "7%", "n/a"]) == texts


@pytest.mark.parametrize(
    ("condition", "text"),
    [
        *[
            ("x > 3", text)
            for text in ("1,446", "1.446 €", "1,446 €", "1.234.567", "5 kg", "2024-01-31", "(5")
        ],
        ("x >= '3'", "10"),
        ("x >= '2000'", "19500000"),
        ("x >= '999999999999999999'", "1000000000000000000"),
        ("x >= '1.2.3'", "1.10.0"),
        ("x >= '1.2.24'", "3.1.24"),
        ("x >= '2024-02'", "2024/01/31"),
        ("x >= 'SEK 5'", "SEK 10"),
        ("x >= 'R50'", "R100"),
        ("x >= 'V1.2.3'", "V1.10.0"),
        ("x >= '3'", "1700000000000000000"),
        ("x >= '0.5'", "6%"),
        ("x >= '1000'", "$999"),
        ("x >= '1,000'", "999"),
        ("x >= '-3'", "-5"),
        ("x >= '5 kg'", "10 kg"),
        ("x >= '10:00'", "9:00"),
        ("x >= '10:00 AM'", "09:00 PM"),
        ("x >= '2024-01-15'", "1/31/2024"),
        ("x >= '1/15/2024'", "1/31/2023"),
        ("x >= '1/15/2024'", "2023-01-31T00:00:00Z"),
        ("x >= '15.01.2024'", "31.01.2023"),
        ("x >= '2024-1-5'", "2024-01-31"),
        ("x >= '15-Jan-24'", "31-Jan-23"),
        ("x >= 'Jan 15, 2024'", "Feb 15, 2024"),
    ],
)
def test_where_block_refuses_unclear_numbers_and_ordering_them_by_letters(condition: str, text: str) -> None:
    with pytest.raises(InputError, match="cannot be compared") as caught:
        select_values(condition, [text])
    assert "number without quotes" in caught.value.fix
    assert "wrong_type" not in caught.value.fix


@pytest.mark.parametrize(
    ("limit", "smaller", "larger"),
    [
        ("10115", "01067", "20095"),
        ("2024-02", "2024-01-31", "2024-02-01 12:00:00"),
        ("09:30", "09:00:00", "10:00:00"),
        ("8", "7f3a9c21", "a0c4"),
        ("8", "1234567a", "9" * 32),
        ("80000000", "1234567a", "9234567a"),
        ("B1", "A2", "C1"),
        ("C50", "C18.9", "D48"),
        ("1.2.3", "1.1.9", "2.0.0"),
        ("2024", "2023/12/01", "20240131"),
        ("2024-02", "2023", "2025"),
        ("2024/02", "2024/01/31", "2024/02/01 10:00:00"),
        ("20240201", "20240131120000", "20240201T120000Z"),
        ("M", "10", "Zoe"),
        ("$1,000", "$999.00", "$1,446.18"),
    ],
)
def test_where_block_orders_texts_whose_order_is_clear(limit: str, smaller: str, larger: str) -> None:
    assert select_values(f"x >= '{limit}'", [smaller, larger]) == [larger]


@pytest.mark.parametrize("column", ["score", '"first name"', '"in"', "meta.score"])
def test_conditions_suggested_for_a_missing_where_column_work(column: str) -> None:
    values = ({column.strip('"'): 4}, {column.strip('"'): 1}, {"other": 4})
    documents = [Document(name, "", metadata=row) for name, row in zip("abc", values, strict=True)]
    with pytest.raises(InputError, match="document c") as caught:
        select(f"{column} >= 3 and {column} < 9", documents)
    keeping, dropping = (word for word in shlex.split(caught.value.fix.replace(";", "")) if "null" in word)
    assert select(keeping, documents) == ["a", "c"]
    assert select(dropping, documents) == ["a"]


def test_missing_column_of_a_workbook_read_as_one_document_advises_saving_it_as_xlsx() -> None:
    with pytest.raises(InputError, match=r"read as one document; to test its rows, save it as \.xlsx"):
        select("Cost > 1", [Document("rows.ods", "Cost", metadata={"converted_from": "ods"})])


def test_where_block_treats_a_field_of_a_null_object_as_null() -> None:
    assert select_values("x.score > 1", [None, {"score": 2}]) == [{"score": 2}]


@pytest.mark.parametrize("condition", ["scroe > 3", "score > 0 or scroe > 3"])
def test_where_block_fails_on_a_missing_column_and_suggests_the_nearest_name(condition: str) -> None:
    documents = [Document("a", "", metadata={"score": 4})]
    block = Where(WhereConfig(condition=condition))
    with pytest.raises(InputError, match=r"a row has no column 'scroe'(?s:.*)did you mean 'score'"):
        list(block.run_batches(iter([documents])))
    assert select(condition, []) == []
    assert select(condition, documents, missing_column="count") == ([] if condition == "scroe > 3" else ["a"])


def test_where_block_drop_reasons_distinguish_false_from_unknown() -> None:
    block = Where(WhereConfig(condition="x > 1", missing_column="count"))
    documents = [Document("a", "", metadata=metadata) for metadata in ({}, {"x": None}, {"x": 1}, {"x": 2})]
    assert list(map(block.judge, documents)) == ["unknown", "unknown", "not_met", None]
    assert block.tally.events == {"missing_cells": 1, "rows_without/x": 1}


@pytest.mark.parametrize(
    ("condition", "position", "words"),
    [
        ("", 1, "a column's name"),
        ("score", 6, "the end after `score`"),
        ("score => 3", 8, "a number"),
        ("score > 3 && lang = 'de'", 11, "`and`, `or`, or the end"),
        ("lang = de", 8, "as in 'de'"),
        ('lang = "de"', 8, "as in 'de'"),
        ("lang = 'de", 8, "close the quotation mark"),
        ("score = null", 9, "COLUMN is null"),
        ("score > 1,5", 10, "`,5`"),
        ("score > 1_000", 9, "a number"),
        ("day > 2024-01-31", 11, "`and`, `or`"),
        ("score in (1, 'a')", 14, "the same type"),
        ("score in ()", 11, "a number"),
        ("(score > 3", 11, "closing parenthesis"),
        ("len(text) > 3", 4, "not in"),
        pytest.param("(" * 5000, 52, "at most 50 levels", id="deep"),
    ],
)
def test_where_condition_syntax_error_is_rejected_with_its_position(
    condition: str, position: int, words: str
) -> None:
    with pytest.raises(ConfigError, match=f"syntax error at character {position}\\b") as caught:
        build(WhereConfig, {"condition": condition}, "recipe.yaml")
    assert words in str(caught.value)


@pytest.mark.parametrize(
    ("condition", "text_key", "reason"),
    [
        ("score >= 3", "body", "not_met"),
        ("score >= 3", "meta.note", "not_met"),
        ("language = 'de' or meta.year > 2020", "body", "not_met"),
        ("gap > 1", "body", "unknown"),
        ("score < 3", "body", None),
        # The cleaning may change or add these columns.
        ("body = 'schön'", "body", None),
        ("text = 'schön'", "body", None),
        ("meta.note = 'schön'", "meta.note", None),
        ("score >= 3 or language_score > 0.5", "body", None),
        ("tokenmill_language is not null", "body", None),
        # The later block reports these mistakes.
        ("score >= 3 and scroe >= 3", "body", None),
        ("language > 3", "body", None),
    ],
)
def test_prefilter_drops_only_rows_that_fail_whatever_the_cleaning_does(
    condition: str, text_key: str, reason: str | None, tmp_path: Path, whole: Whole
) -> None:
    row = {"body": "schÃ¶n", "score": 1, "language": "fr", "gap": None, "meta": {"year": 1, "note": "schÃ¶n"}}
    (tmp_path / "rows.jsonl").write_text(json.dumps(row))
    reader = ReaderConfig(text_key=text_key)
    (document,) = read_documents(whole(tmp_path / "rows.jsonl"), reader, Account(keeps_rows=lambda: True))
    assert Prefilter(WhereConfig(condition=condition)).judge(document) == reason
