import datetime
import decimal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import FormatError, InputError
from tokenmill.run_folder.jobs.job import Piece

Whole = Callable[..., tuple[Piece, ...]]


def stored(path: Path, table: pa.Table) -> Path:
    if path.suffix == ".parquet":
        pq.write_table(table, path, row_group_size=2)
    else:
        with pa.ipc.new_file(str(path), table.schema) as writer:
            writer.write_table(table, max_chunksize=2)
    return path


def read(pieces: Sequence[Piece], **config: Any) -> tuple[list[Document], Account]:
    account = Account()
    return list(read_documents(pieces, ReaderConfig(**config), account)), account


BOTH = pytest.mark.parametrize("name", ["a.parquet", "a.arrow"])


@BOTH
def test_parquet_and_arrow_readers_take_text_from_nested_columns(
    tmp_path: Path, whole: Whole, name: str
) -> None:
    rows = [
        {"page": {"body": "One.", "n": 1}, "turns": [{"content": "hi"}, {"content": "ho"}]},
        {"page": None, "turns": []},
        {"page": {"body": "Two.", "n": None}, "turns": None},
    ]
    path = stored(tmp_path / name, pa.Table.from_pylist(rows))
    documents, account = read(whole(path), text_key="page.body")
    assert [document.text for document in documents] == ["One.", "Two."]
    assert documents[0].metadata == rows[0]
    assert [document.id for document in documents] == [f"{name}/0", f"{name}/2"]
    assert account.broken == {"no_text": 1}
    documents, account = read(whole(path), text_key="turns.content")
    assert [document.text for document in documents] == ["hi\nho"]
    assert account.broken == {"no_text": 2}


@BOTH
def test_missing_text_column_in_parquet_or_arrow_fails_or_is_counted(
    tmp_path: Path, whole: Whole, name: str
) -> None:
    path = stored(tmp_path / name, pa.table({"body": ["a", "b", "c"]}))
    with pytest.raises(InputError, match=r"text column was not found[\s\S]*'text'[\s\S]*body[\s\S]*text_key"):
        read(whole(path))
    documents, account = read(whole(path), missing_column="count")
    assert (documents, account.broken) == ([], {"no_text": 3})


@BOTH
def test_non_string_text_column_is_counted_as_broken_for_each_row(
    tmp_path: Path, whole: Whole, name: str
) -> None:
    path = stored(tmp_path / name, pa.table({"text": [1, 2, 3]}))
    assert read(whole(path))[1].broken == {"text_type": 3}
    with pytest.raises(FormatError, match="text_type"):
        read(whole(path), on_broken="stop")


@BOTH
def test_invalid_utf8_in_a_text_column_is_replaced_and_counted(
    tmp_path: Path, whole: Whole, name: str
) -> None:
    binary = pa.array([b"good", b"caf\xe9", b"fine"], pa.binary())
    for column in (binary, pa.Array.from_buffers(pa.string(), 3, binary.buffers())):
        path = stored(tmp_path / name, pa.table({"text": column}))
        documents, account = read(whole(path))
        assert [document.text for document in documents] == ["good", "caf\ufffd", "fine"]
        assert (account.broken, account.noted) == ({}, {"replaced_bytes": 1})


@BOTH
def test_parquet_and_arrow_metadata_columns_are_converted_to_json_values(
    tmp_path: Path, whole: Whole, name: str
) -> None:
    table = pa.table(
        {
            "text": pa.array(["a"], pa.large_string()),
            "when": pa.array([1_700_000_000_000_000_001], pa.timestamp("ns")),
            "day": [datetime.date(2026, 1, 2)],
            "price": [decimal.Decimal("1.50")],
            "raw": [b"\xff\x00"],
            "list": [[1, 2]],
            "kind": pa.array(["x"]).dictionary_encode(),
            "metadata": ['{"deep": {"x": 1}}'],
        }
    )
    [document] = read(whole(stored(tmp_path / name, table)))[0]
    assert document.metadata == {
        "when": "2023-11-14 22:13:20.000000001",
        "day": "2026-01-02",
        "price": "1.50",
        "raw": "ff00",
        "list": [1, 2],
        "kind": "x",
        "deep": {"x": 1},
    }
    [document] = read(whole(tmp_path / name), metadata_keys=("day",))[0]
    assert document.metadata == {"day": "2026-01-02"}


def test_rows_of_a_damaged_parquet_row_group_are_counted_and_other_groups_are_read(
    tmp_path: Path, whole: Whole
) -> None:
    path = tmp_path / "a.parquet"
    texts = [f"{number} " * 300 for number in range(40)]
    pq.write_table(
        pa.table({"text": texts}), path, row_group_size=10, compression="zstd", use_dictionary=False
    )
    data = bytearray(path.read_bytes())
    start = pq.ParquetFile(path).metadata.row_group(1).column(0).data_page_offset
    data[start : start + 40] = bytes(40)
    path.write_bytes(data)
    documents, account = read(whole(path))
    assert [document.text for document in documents] == texts[:10] + texts[20:]
    assert account.broken == {"damaged": 10}


def test_parquet_or_arrow_file_without_rows_gives_no_documents_and_no_errors(
    tmp_path: Path, whole: Whole
) -> None:
    for name in ("a.parquet", "a.arrow"):
        path = stored(tmp_path / name, pa.table({"text": pa.array([], pa.string())}))
        documents, account = read(whole(path))
        assert (documents, account.broken) == ([], {})


@pytest.mark.parametrize("is_stream", [False, True])
def test_arrow_batch_with_out_of_bounds_offsets_is_counted_as_damaged(
    tmp_path: Path, whole: Whole, is_stream: bool
) -> None:
    """Arrow itself reads such values from wherever they point to, which ends the process."""
    texts = [f"text number {number} of the table" for number in range(12)]
    path, table = tmp_path / "a.arrow", pa.table({"text": texts})
    with (pa.ipc.new_stream if is_stream else pa.ipc.new_file)(str(path), table.schema) as writer:
        writer.write_table(table, max_chunksize=4)
    data = path.read_bytes()
    offsets = offsets_of(texts[4:8])
    stored = offsets.astype("<i4").tobytes()
    assert data.count(stored) >= 1
    harm = offsets.copy()
    harm[1:] += 1 << 30
    place = data.find(stored, data.find(texts[0].encode()))
    path.write_bytes(data[:place] + harm.astype("<i4").tobytes() + data[place + len(stored) :])
    documents, account = read(whole(path))
    assert [document.text for document in documents] == texts[:4] + texts[8:]
    assert account.broken == {"damaged": 4}
    with pytest.raises(FormatError, match="damaged"):
        read(whole(path), on_broken="stop")


def offsets_of(texts: Sequence[str]) -> "np.ndarray[Any, np.dtype[np.int64]]":
    return np.cumsum([0, *map(len, texts)])


@BOTH
def test_table_with_a_non_utf8_column_name_is_counted_as_damaged(
    tmp_path: Path, whole: Whole, name: str
) -> None:
    path = stored(tmp_path / name, pa.table({"text": ["a", "b"], "another_name": ["c", "d"]}))
    path.write_bytes(path.read_bytes().replace(b"another_name", b"another_\xff\xfe\xfd\xfc"))
    documents, account = read(whole(path))
    assert (documents, account.broken) == ([], {"damaged": 1})


@BOTH
def test_table_text_above_max_line_bytes_is_counted_as_too_long(
    tmp_path: Path, whole: Whole, name: str
) -> None:
    path = stored(tmp_path / name, pa.table({"text": ["é" * 50, "é" * 51, "e" * 100]}))
    documents, account = read(whole(path), max_line_bytes=100)
    assert [len(document.text) for document in documents] == [50, 100]
    assert account.broken == {"too_long": 1}
