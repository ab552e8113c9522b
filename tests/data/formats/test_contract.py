"""Contract of every format: the same documents and counts, however a file is split."""

import csv
import gzip
import io
import json
import random
from collections.abc import Callable, Sequence
from pathlib import Path

import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet as pq
import pytest
import zstandard

from tokenmill.data.document import Document, DocumentWriter
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.run_folder.jobs import plan
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.listing.file_formats import SPLITTABLE

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]
ROWS = [
    {"id": f"row-{i}", "text": f'He said "no {i}",\nand — é — left. ' * (i % 5 + 1), "url": f"http://{i}/"}
    for i in range(60)
]


def documents_file() -> bytes:
    sink = io.BytesIO()
    writer = DocumentWriter(sink)
    for row in ROWS:
        writer.write(Document(**row, metadata={"n": 1}))
        if int(row["id"][4:]) % 20 == 19:
            writer._flush()
    writer.close()
    return sink.getvalue()


def lines(rows: Sequence[dict[str, str]] = ROWS) -> bytes:
    return b"".join(json.dumps(row | {"n": 1}).encode() + b"\n" for row in rows)


def comma(delimiter: str = ",") -> bytes:
    sink = io.StringIO()
    writer = csv.writer(sink, delimiter=delimiter)
    writer.writerow(["id", "text", "url", "n"])
    writer.writerows([*row.values(), 1] for row in ROWS)
    return sink.getvalue().encode()


def table() -> pa.Table:
    return pa.table(pa.Table.from_pylist([row | {"n": 1} for row in ROWS]))


def parquet() -> bytes:
    sink = io.BytesIO()
    pq.write_table(table(), sink, row_group_size=7)
    return sink.getvalue()


def arrow(is_stream: bool) -> bytes:
    sink = io.BytesIO()
    make = pa.ipc.new_stream if is_stream else pa.ipc.new_file
    with make(sink, table().schema) as writer:
        writer.write_table(table(), max_chunksize=7)
    return sink.getvalue()


def feather() -> bytes:
    sink = io.BytesIO()
    pyarrow.feather.write_feather(table(), sink, chunksize=9)
    return sink.getvalue()


FILES = {
    "own.jsonl.zst": documents_file,
    "a.jsonl": lines,
    "a.ndjson": lambda: lines()[:-1],
    "a.jsonl.gz": lambda: gzip.compress(lines()),
    "members.json.gz": lambda: gzip.compress(lines(ROWS[:30])) + gzip.compress(lines(ROWS[30:])) + b"\0" * 9,
    "a.jsonl.zst": lambda: zstandard.compress(lines()),
    "frames.jsonl.zst": lambda: zstandard.compress(lines(ROWS[:30])) + zstandard.compress(lines(ROWS[30:])),
    "a.csv": comma,
    "a.csv.gz": lambda: gzip.compress(comma()),
    "a.tsv": lambda: comma("\t"),
    "a.parquet": parquet,
    "file.arrow": lambda: arrow(False),
    "stream.arrow": lambda: arrow(True),
    "a.feather": feather,
}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", FILES)
def test_every_format_gives_the_same_documents_however_the_file_is_split(
    tmp_path: Path, whole: Whole, cut: Cut, name: str
) -> None:
    path = tmp_path / name
    path.write_bytes(FILES[name]())
    [piece] = whole(path)
    documents = list(read_documents([piece]))
    assert [{"id": d.id, "text": d.text, "url": d.url} for d in documents] == ROWS
    assert all(int(document.metadata["n"]) == 1 for document in documents)
    keys = [document.key for document in documents]
    assert keys == sorted(set(keys))
    chance = random.Random(1)
    cuts = [[place] for place in range(1, piece.num_bytes, max(1, piece.num_bytes // 150))]
    for places in [*cuts, *(chance.sample(range(1, piece.num_bytes), 5) for _ in range(15))]:
        account = Account()
        again = read_documents(cut(piece, places), None, account)
        assert [(document.key, document.id) for document in again] == list(
            zip(keys, [row["id"] for row in ROWS], strict=True)
        )
        assert (account.documents, account.skipped, account.broken, account.noted) == (60, {}, {}, {})


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet", "file.arrow", "stream.arrow", "own.jsonl.zst"])
def test_each_byte_range_of_a_splittable_file_yields_documents(
    tmp_path: Path, whole: Whole, cut: Cut, name: str
) -> None:
    path = tmp_path / name
    path.write_bytes(FILES[name]())
    [piece] = whole(path)
    pieces = cut(piece, [piece.num_bytes // 4])
    assert all(sum(1 for _ in read_documents([part])) >= 7 for part in pieces)


@pytest.mark.parametrize("name", FILES)
def test_planner_splits_only_splittable_formats_and_no_document_is_read_twice(
    tmp_path: Path, whole: Whole, name: str
) -> None:
    """Files of formats that can be entered become several shards, others one; nothing is read twice."""
    path = tmp_path / name
    path.write_bytes(FILES[name]())
    size = path.stat().st_size
    parts = plan.cut([plan.InputFile(url=str(path), name=name, num_bytes=size)], size // 3, split_files=True)
    assert (len(parts) > 1) == name.endswith(SPLITTABLE)
    found = [document.id for part in parts for document in read_documents(part)]
    assert found == [row["id"] for row in ROWS]


@pytest.mark.parametrize("name", FILES)
def test_empty_file_of_any_format_gives_no_documents(tmp_path: Path, whole: Whole, name: str) -> None:
    path = tmp_path / name
    path.touch()
    account = Account()
    assert list(read_documents(whole(path), None, account)) == []
    assert account.broken == {}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", FILES)
def test_readers_survive_damaged_files_and_count_truncated_ones(
    tmp_path: Path, whole: Whole, name: str
) -> None:
    """A byte in the middle is changed, or the end is missing: no crash, and never silence."""
    good = FILES[name]()
    wanted = {row["text"] for row in ROWS}
    chance = random.Random(4)
    damaged = [good[: len(good) * share // 10] for share in (2, 5, 9)]
    for _ in range(12):
        data = bytearray(good)
        data[chance.randrange(len(good))] ^= 1 << chance.randrange(8)
        damaged.append(bytes(data))
    path = tmp_path / name
    for data in damaged:
        path.write_bytes(data)
        account = Account()
        found = list(read_documents(whole(path), ReaderConfig(missing_column="count"), account))
        assert account.documents == len(found)
        if data == good[: len(data)] and name.rsplit(".", 1)[-1] in (
            "gz",
            "zst",
            "parquet",
            "arrow",
            "feather",
        ):
            assert sum(account.broken.values()) > 0, (len(data), account)
            assert {document.text for document in found} <= wanted


def test_json_content_in_a_parquet_or_arrow_file_counts_as_one_damaged_file(
    tmp_path: Path, whole: Whole
) -> None:
    """A JSON file that is called Parquet is one broken file."""
    for name in ("a.parquet", "a.arrow"):
        path = tmp_path / name
        path.write_bytes(lines())
        account = Account()
        assert list(read_documents(whole(path), None, account)) == []
        assert account.broken == {"damaged": 1}
