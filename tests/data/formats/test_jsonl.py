import gzip
import json
import tracemalloc
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from tokenmill.data.document import Document, DocumentWriter, to_line
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.json_text import values_in
from tokenmill.data.formats.jsonl import why_not_json
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Job, Piece, Tolerance

Cut = Callable[[Piece, Sequence[int]], list[Piece]]


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b" \t\r", ""),
        (b"\0\0\0\0", "nul"),
        (b'{"text": "a"', "json"),
        (b'{"text": "a"} {"text": ', "json"),
        (b"{'text': 'a'}", "json"),
        (b'{"text": "a" "b"}', "json"),
        (b'{"te\xff', "utf8"),
        (b"[" * 100_000, "json"),
    ],
)
def test_invalid_jsonl_line_is_counted_with_its_reason_and_other_lines_are_read(
    tmp_path: Path, whole: Callable[..., tuple[Piece, ...]], line: bytes, reason: str
) -> None:
    assert why_not_json(line) == reason
    path = tmp_path / "a.jsonl"
    path.write_bytes(b'{"text": "first"}\n' + line + b'\n{"text": "last"}\n')
    account = Account()
    found = [document.text for document in read_documents(whole(path), None, account)]
    assert (found[0], found[-1], account.broken) == ("first", "last", {reason: 1} if reason else {})


@pytest.mark.parametrize(
    ("line", "texts", "noted"),
    [
        (b'{"text": "caf\xe9"}', ["caf\ufffd"], "replaced_bytes"),
        ('{"text": "é caf'.encode() + b'\xe9\xff"}', ["é caf\ufffd\ufffd"], "replaced_bytes"),
        (b'{"text": "half \\ud83d of a pair"}', ["half \ufffd of a pair"], "half_surrogate"),
        (b'{"text": "\xed\xa0\xbd\xed\xb8\x80"}', ["😀"], ""),  # CESU-8
        (b'{"text": "a", "score": NaN}', ["a"], ""),
        (b'{"text": "a", "score": [-Infinity, Infinity]}', ["a"], ""),
        (b'{"text": "a"} {"text": "b"}', ["a", "b"], ""),
        (b'{"text": "a"}{"text": "b"}', ["a", "b"], ""),
        (b'{"text": "tab\tinside"}', ["tab\tinside"], ""),
        (b'{"text": "a"},', ["a"], ""),
        (b'{"text": "a", "tags": ["x", ], }', ["a"], ""),
        (b'\xef\xbb\xbf{"text": "a"}', ["a"], ""),
        (b'\x1e{"text": "a"}', ["a"], ""),
        (b'{"text": "a,]", "n": 123456789012345678901234567890}', ["a,]"], ""),
    ],
)
def test_jsonl_reader_accepts_nonstandard_lines_written_by_other_programs(
    tmp_path: Path, whole: Callable[..., tuple[Piece, ...]], line: bytes, texts: list[str], noted: str
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(b'{"text": "first"}\n' + line + b'\n{"text": "last"}\n')
    account = Account()
    found = list(read_documents(whole(path), None, account))
    assert [document.text for document in found] == ["first", *texts, "last"]
    assert (account.broken, account.noted) == ({}, {noted: 1} if noted else {})
    assert len({document.key for document in found}) == len(found)
    assert all(to_line(document) for document in found)


ROWS = [
    {"id": str(n), "text": f"Row {n}, with [brackets], {{braces}} and é.\n" * 9, "score": n / 4}
    for n in range(40)
]
ARRAYS = {
    "flat": json.dumps(ROWS),
    "a row a line": "[\n" + ",\n".join(map(json.dumps, ROWS)) + "\n]\n",
    "indented": json.dumps(ROWS, indent=2, ensure_ascii=False),
    "trailing comma": json.dumps(ROWS, indent=1)[:-2] + ",\n]",
    "objects over lines": "\n".join(json.dumps(row, indent=2) for row in ROWS),
}


@pytest.mark.parametrize("form", ARRAYS)
@pytest.mark.parametrize("name", ["a.json", "a.jsonl", "a.json.gz"])
def test_json_array_files_are_read_whole_or_in_byte_ranges(
    tmp_path: Path, whole: Callable[..., tuple[Piece, ...]], cut: Cut, form: str, name: str
) -> None:
    path = tmp_path / name
    data = ARRAYS[form].encode()
    path.write_bytes(gzip.compress(data) if name.endswith("gz") else data)
    [piece] = whole(path)
    for pieces in ([piece], cut(piece, [len(data) // 3, len(data) // 2])):
        account = Account()
        found = list(read_documents(pieces, None, account))
        assert [{"id": d.id, "text": d.text, **d.metadata} for d in found] == ROWS
        assert account.broken == {}


def test_rejected_document_with_empty_text_can_be_read_back(
    tmp_path: Path, whole: Callable[..., tuple[Piece, ...]]
) -> None:
    with (tmp_path / "rejected.jsonl.zst").open("wb") as file:
        writer = DocumentWriter(file)
        writer.write(Document(id="a", text="", metadata={"reason": "empty"}))
        writer.close()
    [document] = read_documents(whole(tmp_path / "rejected.jsonl.zst"))
    assert (document.text, document.metadata) == ("", {"reason": "empty"})


def test_damaged_item_of_a_json_array_loses_only_that_item(
    tmp_path: Path, whole: Callable[..., tuple[Piece, ...]]
) -> None:
    items = [json.dumps(row) for row in ROWS]
    items[7] = items[7].replace('"text":', '"text" "')
    path = tmp_path / "a.json"
    path.write_text("[" + ",\n".join(items) + "]")
    account = Account()
    found = [document.id for document in read_documents(whole(path), None, account)]
    assert (found, account.broken) == ([row["id"] for row in ROWS if row["id"] != "7"], {"json": 1})


@pytest.mark.slow
def test_long_json_array_is_streamed_in_little_memory(
    tmp_path: Path, whole: Callable[..., tuple[Piece, ...]]
) -> None:
    path = tmp_path / "a.json"
    path.write_bytes(b"[" + b",".join([json.dumps(ROWS[0]).encode()] * 40_000) + b"]")
    tracemalloc.start()
    try:
        assert sum(1 for _ in read_documents(whole(path), ReaderConfig(duplicate_ids="ignore"))) == 40_000
        assert tracemalloc.get_traced_memory()[1] < 5_000_000 < path.stat().st_size
    finally:
        tracemalloc.stop()


COLUMNS = (
    (b'{"body": "a", "id": 1}\n{"body": "b", "title": "c"}\n', True),
    (b'[1]\n{"body": "a"}\nno json\n', True),
    (b'{"body": "a"}\n{"text": "b"}\n', False),
    (b'{"text": null}\n{"text": {"en": "a"}}\n{"body": "b"}\n', False),
    (b"{}\n[1]\n", False),
    (b"", False),
)
"""Lines, and whether no record has the key of a text."""


@pytest.mark.parametrize(("lines", "is_missing"), COLUMNS)
def test_jsonl_without_the_text_key_fails_with_a_hint_or_is_counted(
    tmp_path: Path, whole: Callable[..., tuple[Piece, ...]], lines: bytes, is_missing: bool
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(lines)
    counted = Account()
    list(read_documents(whole(path), ReaderConfig(missing_column="count"), counted))
    if not is_missing:
        account = Account()
        list(read_documents(whole(path), None, account))
        assert account.broken == counted.broken
        return
    assert counted.broken["no_text"]
    with pytest.raises(InputError, match="the text column was not found") as caught:
        list(read_documents(whole(path)))
    assert (caught.value.where, caught.value.expected) == (str(path), "'text'")
    assert "body" in caught.value.got
    assert "reader.text_key" in caught.value.fix
    named = ReaderConfig(text_key="body")
    assert next(iter(read_documents(whole(path), named))).text == "a"


def test_later_byte_range_of_jsonl_counts_missing_text_keys_instead_of_failing(
    tmp_path: Path, whole: Callable[..., tuple[Piece, ...]]
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(b'{"text": "a"}\n' + b'{"body": "b"}\n' * 5)
    [piece] = whole(path)
    account = Account()
    assert list(read_documents([replace(piece, start=14)], None, account)) == []
    assert account.broken == {"no_text": 5}


def test_jsonl_reader_accepts_nul_surrogate_pairs_and_empty_text(
    tmp_path: Path, whole: Callable[..., tuple[Piece, ...]]
) -> None:
    """NUL and a whole pair of surrogates are text, and so is nothing."""
    path = tmp_path / "a.jsonl"
    path.write_bytes(b'{"text": "a\\u0000b \\ud83d\\ude00"}\r\n\n{"text": ""}')
    account = Account()
    assert [document.text for document in read_documents(whole(path), None, account)] == ["a\0b 😀", ""]
    assert (account.broken, account.skipped) == ({}, {})


def test_later_jsonl_byte_range_without_the_text_key_fails_beyond_the_tolerance(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(b'{"body": "some text"}\n' * 100)
    size = path.stat().st_size
    later = Piece(url=str(path), name=path.name, file_index=0, start=size // 2, end=size, num_bytes=size)
    account = Account()
    assert list(read_documents([later], None, account)) == []
    with pytest.raises(InputError, match=r"the text column was not found(.|\n)*text_key=body"):
        account.check(Job(name="clean", entry="a.b"))
    account.check(Job(name="clean", entry="a.b", tolerance=Tolerance(broken_share=1)))


def test_broken_json_record_does_not_lose_following_records_that_lack_a_separator():
    faults = []
    data = b'[{"text": oops}' + b'{"text": "a",}' * 50 + b"]"
    values = [value for _, value in values_in(iter([data]), 10_000, lambda *fault: faults.append(fault))]
    assert (values, len(faults)) == ([{"text": "a"}] * 50, 1)


def test_infinity_is_not_read_as_a_missing_value(
    tmp_path: Path, whole: Callable[..., tuple[Piece, ...]]
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(b'{"text": "a", "scores": [Infinity, -Infinity, NaN]}\n')
    [document] = read_documents(whole(path), None, Account())
    assert document.metadata["scores"] == ["inf", "-inf", None]
