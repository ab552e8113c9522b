import gzip
import io
import itertools
import json
import random
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import zstandard

from tokenmill import storage
from tokenmill.data.document import Document, DocumentWriter, read_frames
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import InputError, MissingExtraError
from tokenmill.run_folder.jobs.job import Piece

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]
TEXTS = [f"text {number} " * (number % 7 + 1) for number in range(300)]
LINES = b"".join(json.dumps({"id": str(i), "text": text}).encode() + b"\n" for i, text in enumerate(TEXTS))


def seekable() -> bytes:
    sink = io.BytesIO()
    writer = DocumentWriter(sink)
    for i, text in enumerate(TEXTS):
        writer.write(Document(id=str(i), text=text * 200))
    writer.close()
    return sink.getvalue()


FILES = {
    "a.jsonl": LINES,
    "a.jsonl.gz": gzip.compress(LINES),
    "a.jsonl.zst": zstandard.ZstdCompressor().compress(LINES),
    "own.jsonl.zst": seekable(),
    "no_last_newline.jsonl": LINES[:-1],
}


def test_splitting_a_zstd_file_at_frame_boundaries_gives_every_document_once(
    tmp_path: Path, whole: Whole, cut: Cut
) -> None:
    path = tmp_path / "own.jsonl.zst"
    path.write_bytes(FILES[path.name])
    [piece] = whole(path)
    frames = read_frames(io.BytesIO(FILES[path.name]))
    assert frames
    pieces = cut(piece, [frame.start for frame in frames])
    assert [document.id for document in read_documents(pieces)] == [str(i) for i in range(len(TEXTS))]


@pytest.mark.not_quick
@pytest.mark.parametrize("name", FILES)
def test_splitting_a_file_at_random_byte_offsets_gives_every_document_once(
    tmp_path: Path, whole: Whole, cut: Cut, name: str
) -> None:
    path = tmp_path / name
    path.write_bytes(FILES[name])
    [piece] = whole(path)
    documents = list(read_documents([piece]))
    assert [document.id for document in documents] == [str(i) for i in range(len(TEXTS))]
    keys = [document.key for document in documents]
    assert keys == sorted(set(keys))
    chance = random.Random(1)
    for _ in range(10):
        pieces = cut(piece, chance.sample(range(piece.num_bytes), 5))
        assert [document.key for document in read_documents(pieces)] == keys


def test_splitting_a_jsonl_file_at_any_byte_gives_every_document_once(
    tmp_path: Path, whole: Whole, cut: Cut
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(b'{"text":"a"}\n\n{"text":"b"}\r\n{"text":"c"}')
    [piece] = whole(path)
    for place in range(piece.num_bytes):
        assert [document.text for document in read_documents(cut(piece, [place]))] == ["a", "b", "c"]


def test_reader_uses_custom_text_id_and_url_keys_and_keeps_the_rest_as_metadata(
    tmp_path: Path, whole: Whole
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text(
        '{"content": "hello", "name": 7, "link": "http://a/", "lang": "en", "metadata": {"x": 1}}\n'
    )
    config = ReaderConfig(text_key="content", id_key="name", url_key="link")
    [document] = read_documents(whole(path), config)
    assert (document.id, document.text, document.url) == ("7", "hello", "http://a/")
    assert document.metadata == {"lang": "en", "x": 1}


def test_broken_lines_are_counted_and_reported(tmp_path: Path, whole: Whole) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(b'{"text": "good"}\n{"text": \n["no mapping"]\n{"text": 5}\n\xff\xfe\n{"text": "too"}\n')
    reported: list[tuple[str, str]] = []
    account = Account(on_broken=lambda where, what: reported.append((where, what)))
    assert [document.text for document in read_documents(whole(path), None, account)] == ["good", "too"]
    assert account.broken == {"json": 1, "no_object": 1, "text_type": 1, "utf8": 1}
    assert account.documents == 2
    assert len(reported) == 4
    assert "a.jsonl at text byte 17" in reported[0][0]


@pytest.mark.parametrize("name", ["a.jsonl.gz", "a.jsonl.zst", "own.jsonl.zst"])
def test_truncated_input_file_is_counted_as_broken_once(tmp_path: Path, whole: Whole, name: str) -> None:
    path = tmp_path / name
    path.write_bytes(FILES[name][: len(FILES[name]) // 2])
    account = Account()
    found = list(read_documents(whole(path), None, account))
    assert sum(account.broken.values()) == 1
    assert len(found) < len(TEXTS)


def test_damaged_zstd_frame_loses_only_its_own_documents(tmp_path: Path, whole: Whole) -> None:
    data = bytearray(FILES["own.jsonl.zst"])
    data[40] ^= 255
    path = tmp_path / "own.jsonl.zst"
    path.write_bytes(data)
    account = Account()
    found = list(read_documents(whole(path), None, account))
    assert account.broken == {"damaged": 1}
    assert 0 < len(found) < len(TEXTS)
    assert found[-1].id == str(len(TEXTS) - 1)


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz", "a.jsonl.zst", "a.warc", "a.warc.gz"])
def test_empty_input_file_gives_no_documents_and_no_errors(tmp_path: Path, whole: Whole, name: str) -> None:
    path = tmp_path / name
    path.touch()
    account = Account()
    assert list(read_documents(whole(path), None, account)) == []
    assert account.broken == {}


def test_missing_file_or_unknown_file_extension_raises_input_error(tmp_path: Path) -> None:
    def piece(name: str) -> Piece:
        return Piece(url=str(tmp_path / name), name=name, file_index=0, start=0, end=9, num_bytes=9)

    with pytest.raises(InputError, match=r"not found[\s\S]*gone.jsonl"):
        list(read_documents([piece("gone.jsonl")]))
    with pytest.raises(InputError, match="cannot infer a file's format"):
        list(read_documents([piece("a.data")]))


def test_hugging_face_save_to_disk_folder_is_read_and_its_state_file_validated(
    tmp_path: Path, whole: Whole
) -> None:
    """As the datasets library saves it: streams of Arrow, and what describes them."""

    # Write two data files, a cache file, and the files that describe the dataset.
    rows = [{"id": str(i), "text": f"Text {i}."} for i in range(20)]
    names = ["data-00000-of-00002.arrow", "data-00001-of-00002.arrow"]
    table = pa.Table.from_pylist(rows)
    for number, name in enumerate([*names, "cache-0123456789abcdef.arrow"]):
        part = table.slice(number * 10, 10)
        with pa.ipc.new_stream(str(tmp_path / name), part.schema) as writer:
            writer.write_table(part, max_chunksize=3)
    (tmp_path / "dataset_info.json").write_text('{"features": {}}')
    state = {"_data_files": [{"filename": name} for name in names], "_split": "train"}
    (tmp_path / "state.json").write_text(json.dumps(state))
    (tmp_path / "README.md").write_text("# A dataset\n")

    # The data files are read, and the four other files are skipped.
    account = Account()
    pieces = whole(*sorted(tmp_path.iterdir()))
    assert [document.id for document in read_documents(pieces, None, account)] == [row["id"] for row in rows]
    assert (account.skipped, account.broken) == ({"description": 4}, {})

    # A data file that state.json lists is missing.
    (tmp_path / names[1]).unlink()
    with pytest.raises(InputError, match=r"files of the dataset are missing[\s\S]*data-00001"):
        list(read_documents(whole(tmp_path / "state.json")))

    # The dataset has an indices mapping, which must be flattened first.
    (tmp_path / "state.json").write_text(json.dumps({"_indices_data_files": [{"filename": "i.arrow"}]}))
    with pytest.raises(InputError, match="flatten_indices"):
        list(read_documents(whole(tmp_path / "state.json")))

    # state.json is not valid JSON.
    (tmp_path / "state.json").write_text("[")
    with pytest.raises(InputError, match="cannot be read"):
        list(read_documents(whole(tmp_path / "state.json")))


def test_reader_reads_byte_ranges_of_files_on_an_fsspec_file_system() -> None:
    """Any file system of fsspec: whole files, and pieces where the format allows."""
    sink = io.BytesIO()
    pq.write_table(pa.table({"id": [str(i) for i in range(300)], "text": TEXTS}), sink, row_group_size=50)
    stream = io.BytesIO()
    with pa.ipc.new_stream(stream, pa.table({"text": TEXTS}).schema) as writer:
        writer.write_table(pa.table({"id": [str(i) for i in range(300)], "text": TEXTS}).select(["text"]))
    files = {
        "a.jsonl": LINES,
        "own.jsonl.zst": seekable(),
        "a.parquet": sink.getvalue(),
        "a.arrow": stream.getvalue(),
    }
    for name, data in files.items():
        url = f"memory://readers/{name}"
        storage.write_atomic(url, data)
        size = len(data)
        pieces = [
            Piece(url=url, name=name, file_index=0, start=start, end=end, num_bytes=size)
            for start, end in ((0, size // 3), (size // 3, size))
        ]
        assert len(list(read_documents(pieces))) == len(TEXTS)


@pytest.mark.parametrize(
    ("url", "package"), [("gs://bucket/a.jsonl", "gcsfs"), ("hf://datasets/a/b.parquet", "huggingface_hub")]
)
def test_missing_remote_file_system_package_error_names_the_extra_to_install(
    url: str, package: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [package, *(name for name in sys.modules if name.startswith(f"{package}."))]:
        monkeypatch.setitem(sys.modules, name, None)
    piece = Piece(url=url, name="a.jsonl", file_index=0, start=0, end=9, num_bytes=9)
    with pytest.raises(MissingExtraError, match=r"tokenmill\[remote\]"):
        list(read_documents([piece]))


def test_reader_reads_byte_ranges_of_parquet_and_jsonl_files_on_s3(s3_base: str) -> None:
    """Tables and lines are entered in the middle there as well."""
    sink = io.BytesIO()
    pq.write_table(pa.table({"id": [str(i) for i in range(300)], "text": TEXTS}), sink, row_group_size=50)
    for name, data in {"a.parquet": sink.getvalue(), "a.jsonl": LINES, "own.jsonl.zst": seekable()}.items():
        url = f"{s3_base}/{name}"
        storage.write_atomic(url, data)
        places = [0, len(data) // 4, len(data) // 2, len(data)]
        pieces = [
            Piece(url=url, name=name, file_index=0, start=start, end=end, num_bytes=len(data))
            for start, end in itertools.pairwise(places)
        ]
        assert [document.id for document in read_documents(pieces)] == [str(i) for i in range(300)]
