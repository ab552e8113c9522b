"""A batch that is built column by column gives the documents that its records give one by one."""

import json
import random
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tokenmill.data.document import to_line
from tokenmill.data.document_columns import DocumentColumns, list_field, list_file_indices
from tokenmill.data.formats import columns, jsonl, lines, record_batches
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.flat_lines import parse_flat_lines
from tokenmill.data.packed_texts import PackedTexts
from tokenmill.data.readers import ReaderConfig, read_batches, read_documents, read_lazily
from tokenmill.data.rows import find_whole_piece
from tokenmill.data.text.plain import encode_plain_forms

CELLS = {
    "text": ["é", "", 'a "b"\\\r\n\t\x7f\u2028😀' * 20, "\x0c\x01", None, 5],
    "id": ["x", 0, 7, "", None, 1.5, True],
    "url": ["http://a.org", "", None, 3],
    "metadata": [{"a": 1}, {"url": "http://b.org"}, {"n": 2}, None, '{"a": 1}'],
    "n": [1, None, [1.5], 1e30],
}
CONFIGS = [{}, {}, {"metadata_keys": ("n", "a")}, {"id_key": "n"}, {"id_key": "url"}, {"url_key": ""}]


def test_long_parquet_texts_are_normalized_and_written_without_utf8_decoding(tmp_path):
    texts = ['"é"\\\tx\n' * 300, "a\u00a0b\u202fc \r\n" * 300, "\x01" * 2000, ""]
    pq.write_table(pa.table({"text": texts}), tmp_path / "a.parquet")
    piece = find_whole_piece(str(tmp_path / "a.parquet"))
    found = list(read_documents([piece], None, Account(returns_table=lambda: True)))
    assert [json.loads(to_line(document))["text"] for document in found] == texts
    assert list(encode_plain_forms(found)) == [texts[0], "a b c\n" * 300, texts[2], ""]
    assert found[0].is_encoded


def draw_rows(draw):
    names = ["text", *(name for name in list(CELLS)[1:] if draw.random() < 0.5)]
    draw.shuffle(names)
    usual = {name: draw.choice(CELLS[name][:3]) for name in names}
    rows = [{**usual, "text": usual["text"] * number} for number in range(12)]
    if draw.random() < 0.5:
        name = draw.choice(list(CELLS))
        draw.choice(rows)[name] = draw.choice(CELLS[name])
    return rows


def read(path, config, mode):
    account = Account(keeps_rows=lambda: mode != "none", returns_table=lambda: mode == "whole")
    found = []
    for document in read_documents([find_whole_piece(str(path))], config, account):
        document.annotate({"n": len(found)})  # which must not reach the next document
        found.append((to_line(document), document.key, account.documents))
    return found, account.broken, account.skipped, account.noted


def read_in_batches(path, config, mode, parse_flat_lines=None):
    """Return the result of ``read``, but from batches of five, and without the running count."""
    account = Account(keeps_rows=lambda: mode != "none", returns_table=lambda: mode == "whole")
    account.parse_flat_lines = parse_flat_lines
    found = []
    for batch in read_batches([find_whole_piece(str(path))], config, account, max_documents=5):
        assert type(batch) is list
        assert 1 <= len(batch) <= 5
        for document in batch:
            document.annotate({"n": len(found)})
            found.append((to_line(document), document.key))
        assert account.documents == len(found)
    return found, account.broken, account.skipped, account.noted


@pytest.mark.parametrize(("module", "name"), [(jsonl, "a.jsonl"), (columns, "a.parquet")])
def test_columnar_batch_reading_gives_the_same_documents_as_reading_row_by_row(
    tmp_path, monkeypatch, module, name
):
    draw = random.Random(0)
    path = tmp_path / name
    is_uniform = module.is_uniform
    monkeypatch.setattr(record_batches, "_MIN_COLUMN_ROWS", 1)
    verdicts = []
    for _ in range(150):
        rows = draw_rows(draw)
        if module is jsonl:
            path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        else:
            try:
                pq.write_table(pa.Table.from_pylist(rows), path)
            except pa.ArrowException:  # a column of two types
                continue
        options = ReaderConfig(**draw.choice(CONFIGS)), draw.choice(["none", "columns", "whole"])
        with monkeypatch.context() as patch:
            patch.setattr(module, "is_uniform", lambda *given: verdicts.append(is_uniform(*given)))
            one_by_one = read(path, *options)
        assert read(path, *options) == one_by_one, (rows, options)
        documents, *counts = one_by_one
        expected = ([document[:2] for document in documents], *counts)
        assert read_in_batches(path, *options) == expected, (rows, options)
        assert read_in_batches(path, *options, parse_flat_lines) == expected, (rows, options)
    assert min(verdicts.count(True), verdicts.count(False)) > 30


@pytest.mark.parametrize("name", ["a.parquet", "a.arrow"])
@pytest.mark.parametrize("kind", [pa.string(), pa.large_string()], ids=str)
def test_valid_texts_of_a_table_stay_packed_and_others_are_read_as_usual(tmp_path, name, kind):
    cells = [f"é😀 {number}\0".encode() * (number % 5) for number in range(4000)]
    cells[:1024] = [b""] * 1024
    cells[2100] = None
    cells[2101:2103] = [b"half of \xc3", b"\xa9 and the rest"]
    texts = pa.array(cells, pa.binary() if kind == pa.string() else pa.large_binary()).view(kind)
    table = pa.table({"n": range(4000), "text": texts})
    if name == "a.parquet":
        pq.write_table(table, tmp_path / name)
    else:  # the reader cuts its one record batch into slices
        with pa.ipc.new_file(str(tmp_path / name), table.schema) as writer:
            writer.write_table(table)

    def read_all(account):
        batches = list(read_lazily([find_whole_piece(str(tmp_path / name))], ReaderConfig(), account))
        lines = [to_line(document) for batch in batches for document in batch]
        num_packed = sum(len(batch) for batch in batches if type(list_field(batch, "text")) is PackedTexts)
        return num_packed, lines, account.broken, account.skipped, account.noted

    _, *expected = read_all(Account())
    assert read_all(Account(parse_flat_lines=parse_flat_lines)) == (4000 - 1024, *expected)


def test_uniform_rows_stay_columns_and_keep_their_order_around_broken_lines(tmp_path, monkeypatch):
    monkeypatch.setattr(lines, "BLOCK_BYTES", 1 << 13)
    rows = [
        {"id": number, "text": f"é {number}", "url": f"u{number}", "n": -number} for number in range(3000)
    ]
    text = [json.dumps(row) for row in rows]
    text[700] = '{"id": 700, "text": "cut'
    text[2000] = '{"id": 2000, "text": null}'
    del rows[2000], rows[700]
    (tmp_path / "a.jsonl").write_text("\ufeff" + "\n".join(text))
    account = Account()
    batches = list(read_lazily([find_whole_piece(str(tmp_path / "a.jsonl"))], ReaderConfig(), account))
    assert (account.documents, account.broken, account.skipped) == (2998, {"json": 1}, {"empty": 1})
    assert sum(len(batch) for batch in batches if type(batch) is DocumentColumns) > 2500
    assert len(batches) < 30  # a line that spans two blocks is not a batch of its own
    for name in ("id", "text", "url"):
        assert [value for batch in batches for value in list_field(batch, name)] == [
            str(row[name]) for row in rows
        ]
    assert [document.metadata for batch in batches for document in batch] == [{"n": row["n"]} for row in rows]
    for batch in batches:
        assert (batch[0], batch[-1]) == (next(iter(batch)), list(batch)[-1])
        assert list_file_indices(batch) == [0] * len(batch)


@pytest.mark.parametrize("column", ["text", "image"])
def test_batches_of_columns_are_limited_by_size(tmp_path, column):
    pq.write_table(pa.table({"text": [""] * 100} | {column: ["a" * 10_000] * 100}), tmp_path / "a.parquet")
    batches = read_lazily([find_whole_piece(str(tmp_path / "a.parquet"))], ReaderConfig(), Account())
    assert list(map(len, batches)) == [27, 27, 27, 19]  # 27 rows are the first to exceed 256 KiB


def test_rows_with_the_same_keys_in_another_order_are_not_columns():
    rows = [{"a": 1, "b": 2}] * 8
    assert record_batches.find_columns(rows) == {"a": [1] * 8, "b": [2] * 8}
    assert not record_batches.find_columns([*rows, {"b": 2, "a": 1}])
    assert not record_batches.find_columns([*rows, {"a": 1}, {"b": 2}])


def test_partition_column_is_added_to_each_of_many_uniform_rows(tmp_path):
    pq.write_table(pa.table({"text": ["a"] * 100}), tmp_path / "a.parquet")
    partitions = json.dumps({"partitions": [["lang", "string", "de"]]})
    piece = replace(find_whole_piece(str(tmp_path / "a.parquet")), columns=partitions)
    [batch] = read_lazily([piece], ReaderConfig(), Account())
    assert [document.metadata for document in batch] == [{"lang": "de"}] * 100


def test_source_files_are_read_from_many_uniform_rows_with_a_named_text_column(tmp_path):
    rows = {"body": [f"x = {number}\n" for number in range(100)], "path": ["a.py"] * 100}
    pq.write_table(pa.table(rows), tmp_path / "a.parquet")
    config = ReaderConfig(format="code", text_key="body")
    batches = read_batches([find_whole_piece(str(tmp_path / "a.parquet"))], config, Account())
    assert [document.text for batch in batches for document in batch] == rows["body"]
