from collections.abc import Callable
from pathlib import Path

import pytest

from tokenmill.data.formats.account import Account
from tokenmill.data.formats.reading import ReadContext, ReaderConfig, find_text
from tokenmill.data.readers import read_documents
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Piece

PIECE = Piece(url="in.jsonl", name="in.jsonl", file_index=2, start=0, end=9, num_bytes=9)


def source(**config: object) -> ReadContext:
    return ReadContext(piece=PIECE, config=ReaderConfig(**config), account=Account())  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("value", "key", "wanted"),
    [
        ({"text": "a"}, "text", "a"),
        ({"a.b": "whole name", "a": {"b": "path"}}, "a.b", "whole name"),
        ({"a": {"b": "path"}}, "a.b", "path"),
        ({"a": {"b": ["x", "y"]}}, "a.b", "x\ny"),
        ({"a": [{"b": "x"}, {"b": "y"}]}, "a.b", "x\ny"),
        ({"a": [{"b": "x"}, {"c": "y"}]}, "a.b", ["x", None]),
        ({"a": {"b": {"c": "deep"}}}, "a.b.c", "deep"),
        ({"a": {}}, "a.b", None),
        ({"a": 5}, "a.b", None),
        ({"text": 5}, "text", 5),
        ({"text": []}, "text", []),
    ],
)
def test_find_text_resolves_a_dotted_key_in_nested_values(value: object, key: str, wanted: object) -> None:
    assert find_text(value, key) == wanted


def test_nested_text_field_is_also_kept_in_the_document_metadata() -> None:
    value = {"id": 4, "page": {"text": "Words.", "lang": "en"}, "metadata": "no object"}
    document = source(text_key="page.text").document(value, 7, "row")
    assert document is not None
    assert (document.id, document.text, document.key) == ("4", "Words.", 2 << 40 | 7)
    assert document.metadata == {"page": {"text": "Words.", "lang": "en"}, "metadata": "no object"}


def test_metadata_keys_selects_top_level_and_nested_metadata() -> None:
    value = {"text": "a", "x": 1, "y": 2, "metadata": {"z": 3}}
    document = source(metadata_keys=("z", "x", "absent")).document(value, 0, "row")
    assert document is not None
    assert document.metadata == {"z": 3, "x": 1}


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (["a"], "no_object"),
        (None, "no_object"),
        ({}, "no_text"),
        ({"text": 5}, "text_type"),
        ({"text": [4, 5]}, "text_type"),
    ],
)
def test_records_without_text_are_counted(value: object, reason: str) -> None:
    found = source()
    assert found.document(value, 3, "row") is None
    assert (found.account.broken, found.account.documents) == ({reason: 1}, 0)


def test_record_with_null_text_is_skipped_as_empty_rather_than_broken() -> None:
    found = source()
    assert found.document({"text": None, "id": 1}, 3, "row") is None
    assert (found.account.broken, found.account.skipped) == ({}, {"empty": 1})


LINES = (
    b'{"id":"a","text":"1"}\nbroken\n{"id":"a","text":"2"}\n{"id":"b","text":"3"}\n{"id":"a","text":"4"}\n'
)


@pytest.fixture
def pieces(tmp_path: Path, whole: Callable[..., tuple[Piece, ...]]) -> tuple[Piece, ...]:
    path = tmp_path / "a.jsonl"
    path.write_bytes(LINES)
    return whole(path)


def test_on_broken_stop_fails_at_the_first_broken_record(pieces: tuple[Piece, ...]) -> None:
    account = Account()
    with pytest.raises(
        FormatError, match=r"cannot be read: json[\s\S]*a.jsonl at text byte 22[\s\S]*on_broken"
    ):
        list(read_documents(pieces, ReaderConfig(on_broken="stop"), account))
    assert (account.documents, account.broken) == (1, {"json": 1})


def test_reader_fails_when_broken_records_exceed_max_broken_share(pieces: tuple[Piece, ...]) -> None:
    assert len(list(read_documents(pieces, ReaderConfig(max_broken_share=0.2)))) == 4
    with pytest.raises(FormatError, match=r"at most 0.19 of 5 records[\s\S]*1 json"):
        list(read_documents(pieces, ReaderConfig(max_broken_share=0.19)))
    with pytest.raises(ConfigError, match="share"):
        ReaderConfig(max_broken_share=1.2)
    with pytest.raises(ConfigError, match=r"max_line_bytes\n  expected: 1 or more"):
        ReaderConfig(max_line_bytes=0)


def test_duplicate_document_ids_are_counted_ignored_or_stop_the_reader(pieces: tuple[Piece, ...]) -> None:
    account = Account()
    assert len(list(read_documents(pieces, None, account))) == 4
    assert account.noted == {"duplicate_id_in_shard": 2}
    with pytest.raises(FormatError, match=r"same id[\s\S]*2 duplicate ids"):
        list(read_documents(pieces, ReaderConfig(duplicate_ids="stop")))
    account = Account()
    list(read_documents(pieces, ReaderConfig(duplicate_ids="ignore"), account))
    assert account.noted == {}
