"""``--output`` writes the cells that came in, and its file appears whole or not at all."""

import csv
import itertools
import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import tokenmill
from tokenmill.api.output_file import write_output_file
from tokenmill.data.flat_tables.writing import write_rows
from tokenmill.data.formats.arrow_batches import cut_batch, read_group_batches
from tokenmill.data.formats.big_integers import may_have_big_integer
from tokenmill.data.formats.formulas import escape_call, escape_formula, unescape_formula
from tokenmill.data.row_layout import RowLayout

RECIPE = """
name: select
inputs: {documents: null}
jobs:
  select:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: documents}
    config: {blocks: [{kind: regex, pattern: dropped}]}
"""


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def select(source, target="out.csv"):
    Path("select.yaml").write_text(RECIPE)
    tokenmill.run("select.yaml", "run", data=source, executor="local", quiet=True)
    write_output_file("run", target, keeps_columns=True)
    return Path(target).read_text()


def test_table_has_its_name_only_once_it_is_complete():
    Path(".out.csv.0123456789ab.partial").write_text("left by a killed command")
    names = []
    write_rows("out.csv", [({"a": 1}, RowLayout())], before_renaming=lambda _: names.extend(Path().iterdir()))
    assert [name.suffix for name in names] == [".partial"]
    assert list(Path().iterdir()) == [Path("out.csv")]


def test_csv_cell_comes_back_unchanged_unless_it_could_call_something():
    unchanged = ["- apple", "@anna hi!", "+49 (0) 30", "'- escaped", "''=1", "'tis", "'-' is a dash"]
    calls = ["=A1", "@SUM(A1)", "-2+cmd|' /C calc'!A0", "+[book.xlsx]Sheet!A1", "\t=1"]
    Path("in.csv").write_text("text,@type\n" + "".join(f"{cell},{cell}\n" for cell in unchanged + calls))
    rows = list(csv.reader(select("in.csv", "out.csv").splitlines()))
    assert rows == [["text", "@type"], *([cell] * 2 for cell in unchanged + [f"'{call}" for call in calls])]


def test_csv_cell_depends_on_neither_the_escape_nor_the_name_of_its_column():
    table = "text,'@a,@b,metadata\nx,- apple,'- pear,a\ny,@anna,'@bob,1.50\n"
    Path("in.csv").write_text(table)
    assert select("in.csv") == table


def test_text_of_another_source_is_escaped_and_is_read_back_without_the_apostrophe():
    texts = ["- apple", "=1+1", "'=1+1", "'tis", "'-5", "'@anna hi'", "- the dogs'"]
    write_rows("a.csv", [({"text": text, "@type": text}, RowLayout()) for text in texts])
    assert Path("a.csv").read_text().startswith("text,'@type\n'- apple,")
    documents = list(tokenmill.read_documents("a.csv"))
    assert [(document.text, document.metadata["@type"]) for document in documents] == [(t, t) for t in texts]


def test_reading_undoes_the_escape_of_every_short_text():
    for text in map("".join, itertools.product(["", *"'=-a(1"], repeat=5)):
        assert unescape_formula(escape_formula(text)) == unescape_formula(escape_call(text)) == text


@pytest.mark.parametrize("num_small", [0, 20])
def test_integers_beyond_64_bits_keep_their_digits(num_small):
    big = {"id": 10**29 + 1, "text": "a", "n": -(2**63) - 1, "more": [{"n": 2**64}, str(2**64)]}
    rows = [{"id": number, "text": "a", "n": 1, "more": []} for number in range(num_small)] + [big]
    Path("in.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert list(map(json.loads, select("in.jsonl", "out.jsonl").splitlines())) == rows
    write_output_file("run", "out.parquet", keeps_columns=True)
    assert pq.read_table("out.parquet")["n"][-1].as_py() == str(big["n"])


def test_big_integer_is_found_at_every_alignment_and_other_long_numbers_are_not():
    big = [2**64, -(2**63) - 1, -(10**19), 10**40]
    other = [2**63, -(10**18), 0.00012345678901234567, str(2**64), [10**15, 10**15]]
    for key, separator, value in itertools.product(["", "a", "ab", "abc"], [":", ": "], big + other):
        line = json.dumps({key: value}, separators=(",", separator))
        assert may_have_big_integer(line.encode()) == (value in big), line


@pytest.mark.parametrize("rows", ["", "1,dropped\n"], ids=["no rows", "all dropped"])
def test_empty_csv_result_has_the_header_of_the_input(rows):
    Path("in.csv").write_text(f"order,text\n{rows}")
    assert select("in.csv", "out.csv") == "order,text\n"


def test_unnamed_index_of_a_data_frame_is_no_column():
    pq.write_table(pa.table({"text": ["a"], "n": [1], "__index_level_0__": [7]}), "in.parquet")
    assert select("in.parquet", "out.csv") == "text,n\na,1\n"


@pytest.mark.parametrize("other", [0.5, None])
def test_nan_and_null_of_a_parquet_file_stay_apart(other):
    nan = float("nan")
    table = pa.table({"text": ["a"] * 10, "share": [nan, other] * 5, "vector": [[other], [nan, 1.0]] * 5})
    pq.write_table(table, "in.parquet")
    select("in.parquet")
    write_output_file("run", "out.parquet", keeps_columns=True)
    assert repr(pq.read_table("out.parquet").to_pylist()) == repr(table.to_pylist())


@pytest.mark.parametrize(("cell", "num_rows"), [(1, 3000), ([0.5], 1024), (b"a", 1024)])
def test_parquet_batches_grow_only_if_their_layout_does_not_depend_on_their_rows(cell, num_rows):
    pq.write_table(pa.table({"cell": [cell] * 3000}), "a.parquet")
    batches = read_group_batches(pq.ParquetFile("a.parquet"), 0, ["cell"], wanted_rows=4096)
    assert next(batches).num_rows == num_rows


def test_parquet_batches_are_limited_by_their_decoded_size():
    texts = pa.DictionaryArray.from_arrays([0] * 20 + [1] * 300, ["short", "x" * 100_000])
    table = pa.table({"text": texts, "number": range(len(texts))})
    pq.write_table(table, "a.parquet", store_schema=False)
    file_batches = read_group_batches(pq.ParquetFile("a.parquet"), 0, table.column_names)
    for batches in list(file_batches), list(cut_batch(table.to_batches()[0])):
        assert max(batch.num_rows for batch in batches) <= 100
        assert pa.Table.from_batches(batches)["number"] == table["number"]
