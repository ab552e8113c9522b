"""The same text in the encodings, line ends and containers in which it is found."""

import bz2
import gzip
import json
import lzma
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import zstandard

from tokenmill.data.formats.account import Account, WholeInput
from tokenmill.data.readers import ReaderConfig, read_again, read_documents
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.run_folder.jobs.job import Job, Piece, Tolerance

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]
TEXTS = [f"Crème brûlée №{n}: “très bon” — 5 €." for n in range(30)]
LATIN = [f"Crème brûlée {n}: «très bon», déjà goûté." for n in range(30)]
RUSSIAN = [f"Паромщик {n} сказал, что лодка уходит утром." for n in range(30)]


def lines(texts: Sequence[str] = TEXTS, end: str = "\n") -> str:
    return "".join(json.dumps({"text": text}, ensure_ascii=False) + end for text in texts)


FORMS: dict[str, bytes] = {
    "mark": lines().encode("utf-8-sig"),
    "CRLF": lines(end="\r\n").encode(),
    "CR": lines(end="\r").encode(),
    "UTF-16": lines(end="\r\n").encode("utf-16"),
    "UTF-16 BE": b"\xfe\xff" + lines().encode("utf-16-be"),
    "UTF-32": lines(end="\r").encode("utf-32"),
    "gzip": gzip.compress(lines().encode("utf-8-sig")),
    "bzip2": bz2.compress(lines()[:900].encode()) + bz2.compress(lines()[900:].encode()),
    "xz": lzma.compress(lines().encode("utf-16")) + b"\0" * 8,
    "zstd": zstandard.compress(lines().encode()),
}


@pytest.mark.parametrize("ending", ["", ".gz"])  # names may be wrong: browsers unpack and keep them
@pytest.mark.parametrize("form", FORMS)
def test_jsonl_is_read_in_every_supported_encoding_line_ending_and_compression(
    tmp_path: Path, whole: Whole, cut: Cut, form: str, ending: str
) -> None:
    path = tmp_path / f"a.jsonl{ending}"
    path.write_bytes(FORMS[form])
    [piece] = whole(path)
    for pieces in ([piece], cut(piece, [1, 2, 3, 4, 5, 700, 701])):
        account = Account()
        assert [document.text for document in read_documents(pieces, None, account)] == TEXTS
        assert (account.broken, account.noted) == ({}, {})


@pytest.mark.parametrize(
    ("texts", "encoding"), [(LATIN, "cp1252"), (RUSSIAN, "cp1251"), (["漁船は朝に出ます。"] * 9, "shift_jis")]
)
def test_file_in_a_legacy_encoding_is_rejected_unless_the_encoding_is_given(
    tmp_path: Path, whole: Whole, cut: Cut, texts: list[str], encoding: str
) -> None:
    (tmp_path / "old.jsonl").write_bytes(lines(texts).encode(encoding))
    (tmp_path / "new.jsonl").write_bytes(lines(texts).encode())
    pieces = whole(tmp_path / "old.jsonl", tmp_path / "new.jsonl")
    found = read_documents([*cut(pieces[0], [100]), pieces[1]], ReaderConfig(encoding=encoding))
    assert [document.text for document in found] == texts * 2
    account = Account()
    list(read_documents(pieces[:1], None, account))
    with pytest.raises(
        FormatError,
        match=r"not valid UTF-8[\s\S]*old.jsonl[\s\S]*--encoding .*jobs.read.config.reader.encoding",
    ):
        account.check(Job(name="read", entry="a.b", tolerance=Tolerance(broken_share=1)))


def test_each_invalid_byte_in_a_utf8_file_becomes_one_replacement_character(
    tmp_path: Path, whole: Whole
) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes("Déjà vu, très bien, déjà goûté, déjà".encode() + b" caf\xe9 and 5 \x80.")
    account = Account()
    assert [d.text for d in read_documents(whole(path), None, account)] == [
        "Déjà vu, très bien, déjà goûté, déjà caf\ufffd and 5 \ufffd."
    ]
    account.check(Job(name="read", entry="a.b"))
    assert account.noted == {"replaced_bytes": 1}


@pytest.mark.parametrize(("first", "is_refused"), [(["plain"], True), (RUSSIAN, False)])
def test_rare_invalid_texts_are_stray_bytes_only_if_the_other_texts_show_utf8(
    tmp_path: Path, whole: Whole, first: list[str], is_refused: bool
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(lines(first + ["plain"] * 2000).encode() + lines(["café"] * 11).encode("cp1252"))
    account = Account()
    list(read_documents(whole(path), None, account))
    assert bool(account.other_encodings) == is_refused


@pytest.mark.parametrize("name", ["a.txt", "a.html"])
@pytest.mark.parametrize("padding", [0, 70_000], ids=["in the head", "after the head"])
@pytest.mark.parametrize("text", ["été déjà", RUSSIAN[0]])
def test_named_encoding_leaves_a_utf8_file_with_a_stray_byte_alone(
    tmp_path: Path, whole: Whole, name: str, padding: int, text: str
) -> None:
    path = tmp_path / name
    path.write_bytes(b"a" * padding + text.encode() + b" \x80 end")
    account = Account()
    [document] = read_documents(whole(path), ReaderConfig(encoding="cp1252"), account)
    assert document.text[padding:] == f"{text} \ufffd end"
    assert account.noted == {"replaced_bytes": 1}


@pytest.mark.parametrize(("text", "encoding"), [("模型", "gbk"), ("Він", "cp1251")])
def test_named_encoding_applies_to_a_word_with_one_pair_of_bytes_that_is_valid_utf8(
    tmp_path: Path, whole: Whole, text: str, encoding: str
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(f'{{"text": "{"a" * 70_000}"}}\n{{"text": "{text}"}}\n'.encode(encoding))
    assert list(read_documents(whole(path), ReaderConfig(encoding=encoding)))[1].text == text


@pytest.mark.parametrize("encoding", ["", "utf-8", "UTF8", "cp1252"])
def test_surrogate_pairs_written_as_bytes_are_joined_in_every_reading(
    tmp_path: Path, whole: Whole, encoding: str
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(b'{"text": "smile \xed\xa0\xbd\xed\xb8\x80"}\n')
    [piece] = whole(path)
    config = ReaderConfig(encoding=encoding)
    for documents in (read_documents([piece], config), read_again(piece, config)):
        assert [document.text for document in documents] == ["smile 😀"]


@pytest.mark.parametrize(
    ("declared", "written", "named"),
    [
        ("utf-8", "cp1251", "cp1251"),
        ("utf-8", "cp932", "cp932"),
        ("utf-8", "utf-16-le", "utf-16-le"),
        ("utf-8", "utf-16", "cp1251"),
        ("koi8-r", "koi8-r", "cp1251"),
        ("koi8-r", "koi8-r", "utf-16-le"),
        ("koi8-r", "koi8-r", ""),
    ],
)
def test_html_file_is_in_the_named_encoding_unless_it_declares_another_than_utf8(
    tmp_path: Path, whole: Whole, declared: str, written: str, named: str
) -> None:
    path = tmp_path / "a.html"
    page = f'<meta charset="{declared}"><p>{RUSSIAN[0]}</p>'
    path.write_bytes(page.encode(written))
    [piece] = whole(path)
    config = ReaderConfig(encoding=named)
    for documents in (read_documents([piece], config), read_again(piece, config)):
        assert [document.text for document in documents] == [page]


def test_html_file_that_wrongly_declares_utf8_is_refused_alone_and_skipped_in_a_folder(
    tmp_path: Path, whole: Whole
) -> None:
    page = f'<meta charset="utf-8"><p>{RUSSIAN[0]}</p>'
    (tmp_path / "old.html").write_bytes(page.encode("cp1251"))
    (tmp_path / "new.html").write_bytes(page.encode())
    pieces = whole(tmp_path / "old.html", tmp_path / "new.html")
    account = Account()
    list(read_documents(pieces[:1], None, account))
    with pytest.raises(FormatError, match=r"(?s)old\.html.*--encoding"):
        account.check_encodings()
    account = Account(find_input=lambda _: WholeInput(pieces=pieces))
    assert [document.text for document in read_documents(pieces, None, account)] == [page]
    assert account.skipped == {"unknown_encoding": 1}


def test_an_unknown_encoding_is_refused() -> None:
    for name in ("latin-99", "zlib", "cp12520"):
        with pytest.raises(ConfigError, match=r"unknown encoding[\s\S]*cp1252"):
            ReaderConfig(encoding=name)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
def test_wide_characters_without_a_byte_order_mark_need_their_encoding_named(
    tmp_path: Path, whole: Whole, encoding: str
) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(RUSSIAN[0].encode(encoding))
    for wrong in ("", "cp1252", "utf-16"):
        with pytest.raises(FormatError, match=r"(?s)a\.txt.*--encoding utf-16-le"):
            list(read_documents(whole(path), ReaderConfig(encoding=wrong)))
    [document] = read_documents(whole(path), ReaderConfig(encoding=encoding))
    assert document.text == RUSSIAN[0]


@pytest.mark.parametrize("encoding", ["utf-16-le", "UTF-16BE", "utf-32-le"])
def test_wide_encoding_reads_a_cjk_line_but_refuses_a_file_without_zero_bytes(
    tmp_path: Path, whole: Whole, encoding: str
) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes("漁船は朝に出ます。\n".encode(encoding))
    [document] = read_documents(whole(path), ReaderConfig(encoding=encoding))
    assert document.text == "漁船は朝に出ます。"
    path.write_bytes(lines(LATIN).encode("cp1252"))
    with pytest.raises(FormatError, match=r"(?s)a\.txt.*--encoding cp1252"):
        list(read_documents(whole(path), ReaderConfig(encoding=encoding)))


@pytest.mark.parametrize("pack", [bz2.compress, lzma.compress])
def test_truncated_or_damaged_compressed_stream_is_counted_and_fails_the_job(
    tmp_path: Path, whole: Whole, pack: Callable[[bytes], bytes]
) -> None:
    path = tmp_path / "a.jsonl.xz"
    data = pack(lines().encode())
    for stored, reason in ((data[:-30], "cut_off"), (data[:90] + b"\0\1" * 20 + data[130:], "damaged")):
        path.write_bytes(stored)
        account = Account()
        list(read_documents(whole(path), None, account))
        assert account.broken == {reason: 1}
        with pytest.raises(FormatError, match=r"end too early|no documents"):
            account.check(Job(name="read", entry="a.b"))


@pytest.mark.parametrize(("name", "fix"), [("a.zip", "unpack"), ("b.tar.gz", "unpack")])
def test_unsupported_file_type_is_rejected_with_a_suggested_fix(name: str, fix: str) -> None:
    piece = Piece(url=name, name=name, file_index=0, start=0, end=9, num_bytes=9)
    with pytest.raises(InputError, match=fix):
        list(read_documents([piece]))
