import gzip
import io
import json
import random
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
import zstandard

from tokenmill.data.document import Document, DocumentWriter
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.lines import split_lines
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.run_folder.jobs.job import Piece

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]


def blocks_of(text: bytes, sizes: Iterator[int]) -> Iterator[bytes]:
    while text:
        size = next(sizes)
        yield text[:size]
        text = text[size:]


def test_split_lines_result_does_not_depend_on_read_block_sizes() -> None:
    """Against a plain split, for texts of newlines and letters and limits that matter."""
    chance = random.Random(2)
    for _ in range(600):
        text = bytes(chance.choice(b"ab\n") for _ in range(chance.randint(0, 40)))
        limit = chance.choice([2, 5, 100])
        wanted, position = [], 0
        for line in text.split(b"\n"):
            wanted.append((position, line))
            position += len(line) + 1
        if wanted[-1][1] == b"":
            wanted.pop()
        long: list[int] = []
        sizes = iter(lambda: chance.randint(1, 9), 0)
        found = split_lines(blocks_of(text, sizes), 0, limit, long.append)
        assert [(at, bytes(line)) for at, line in found] == [item for item in wanted if len(item[1]) <= limit]
        assert long == [at for at, line in wanted if len(line) > limit]


def test_split_lines_drops_the_partial_line_before_a_gap_in_the_data() -> None:
    found = split_lines(iter([b"one\ntw", None, b"o\nthree\n"]), 0, 99, lambda at: None)
    assert [bytes(line) for _, line in found] == [b"one", b"o", b"three"]


HUGE = b'{"text":"' + b"a" * 100_000_000 + b'"}\n'
SMALL = b'{"id":"small","text":"b"}\n'


def own(data: bytes) -> bytes:
    sink = io.BytesIO()
    writer = DocumentWriter(sink)
    writer.write(Document(id="small", text="b"))
    writer.write(Document(id="huge", text="a" * 100_000_000))
    writer.write(Document(id="small", text="b"))
    writer.close()
    return sink.getvalue()


PACK: dict[str, Callable[[bytes], bytes]] = {
    "a.jsonl": lambda data: data,
    "a.jsonl.gz": lambda data: gzip.compress(data, 1),
    "a.jsonl.zst": lambda data: zstandard.compress(data, 1),
    "own.jsonl.zst": own,
    "a.txt": lambda data: data,
    "a.csv": lambda data: b"id,text\n" + data.replace(b'{"text":"', b"").replace(b'"}', b""),
}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", PACK)
def test_line_of_100_megabytes_is_skipped_in_little_memory(tmp_path: Path, whole: Whole, name: str) -> None:
    path = tmp_path / name
    path.write_bytes(PACK[name](SMALL + HUGE + SMALL))
    account = Account()
    config = ReaderConfig(max_line_bytes=1_000_000, text_unit="line")
    tracemalloc.start()
    try:
        found = list(read_documents(whole(path), config, account))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert account.broken["too_long"] == 1
    assert len(found) == (0 if name == "a.csv" else 2)  # the other lines are no rows of two fields
    assert peak < 60_000_000


def test_overlong_line_is_counted_once_however_the_file_is_split(
    tmp_path: Path, whole: Whole, cut: Cut
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(SMALL + b'{"text":"' + b"a" * 300 + b'"}\n' + SMALL)
    [piece] = whole(path)
    for place in range(1, piece.num_bytes, 3):
        account = Account()
        found = list(read_documents(cut(piece, [place]), ReaderConfig(max_line_bytes=100), account))
        assert (len(found), account.broken) == (2, {"too_long": 1})


def members(count: int = 5) -> list[list[dict[str, str]]]:
    chance = random.Random(3)
    return [[{"id": f"{m}-{i}", "text": chance.randbytes(40).hex()} for i in range(50)] for m in range(count)]


@pytest.mark.parametrize("name", ["a.jsonl.gz", "a.jsonl.zst"])
@pytest.mark.parametrize("harm", ["flip", "garbage", "cut"])
def test_damaged_gzip_or_zstd_member_loses_only_its_own_documents(
    tmp_path: Path, whole: Whole, name: str, harm: str
) -> None:
    def pack(rows: list[dict[str, str]]) -> bytes:
        data = b"".join(json.dumps(row).encode() + b"\n" for row in rows)
        return gzip.compress(data) if name.endswith("gz") else CHECKED.compress(data)

    parts = [pack(rows) for rows in members()]
    if harm == "flip":
        middle = len(parts[2]) // 2
        parts[2] = parts[2][:middle] + bytes([parts[2][middle] ^ 255]) + parts[2][middle + 1 :]
    elif harm == "garbage":
        parts.insert(3, b"garbage " * 200)
    else:
        parts[2] = parts[2][: len(parts[2]) // 2]
    path = tmp_path / name
    path.write_bytes(b"".join(parts))
    account = Account()
    found = {document.id for document in read_documents(whole(path), None, account)}
    others = {
        row["id"] for number, rows in enumerate(members()) for row in rows if number != 2 or harm == "garbage"
    }
    assert others <= found
    assert sum(account.broken.values()) >= 1


CHECKED = zstandard.ZstdCompressor(write_checksum=True)


def test_zstd_documents_are_readable_when_the_frame_table_is_cut_off(tmp_path: Path, whole: Whole) -> None:
    sink = io.BytesIO()
    writer = DocumentWriter(sink)
    for number in range(20):
        writer.write(Document(id=str(number), text="x"))
    writer.close()
    path = tmp_path / "a.jsonl.zst"
    path.write_bytes(sink.getvalue()[:-20])
    account = Account()
    assert len(list(read_documents(whole(path), None, account))) == 20
    assert account.broken == {"cut_off": 1}
