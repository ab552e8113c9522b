"""HTML pages stay undecoded bytes until text extraction, yet every block sees the decoded text."""

import copy
import itertools
import pickle
from dataclasses import replace
from unittest.mock import Mock

import orjson
import pytest

from tokenmill.data.document import Document, EncodedDocument, to_line
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.filters import page_language
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_batches
from tokenmill.data.text.encodings import decode_html, recode_html
from tokenmill.data.text.html_detection import is_html
from tokenmill.data.text.utf8 import is_plain_utf8
from tokenmill.run_folder.jobs.job import Piece

TEXT = "The café by the river opens at nine, and it closes when the last guest has gone home."
PAGE = f"<!DOCTYPE html><article><p>{TEXT}</p></article>"
FAST = ExtractConfig(extractor="fast", version=2)


def encoded(text):
    document = EncodedDocument("a", "")
    document.set_utf8(text.encode())
    return document


def test_utf8_validation_agrees_with_pythons_decoder():
    firsts = bytes.fromhex("41 80 bf c0 c1 c2 df e0 e1 ed ef f0 f1 f4 f5 ff")
    seconds = bytes.fromhex("7f 80 8f 90 9f a0 bf c2 e1")
    for number, middle in enumerate(itertools.product(firsts, seconds, b"A\x80\xc2", b"A\xbf\xf1")):
        data = b"<p>" + b" " * (number % 300) + bytes(middle) + b"." * (1 + number % 200)
        assert is_plain_utf8(data) == (data.decode("utf-8", "ignore").encode() == data), middle


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16-le", "utf-16-be", "cp1252", "iso2022_jp"])
def test_recode_html_to_utf8_gives_the_same_text_as_decode_html(encoding):
    for text in ("", "é", "<p>川", "\0<p>a", "<p>a\0b", "<p>川</p>", PAGE):
        whole = text.encode(encoding, "replace")
        for payload in (whole, whole[:-1]):
            data, name = recode_html(payload, encoding)
            assert (data.decode(), name) == decode_html(payload, encoding)


def test_is_html_gives_the_same_answer_for_bytes_and_str():
    for tag, size in itertools.product(["<html>", "<header>", "<p>\n# A", "<p>"], [0, *range(1005, 1025)]):
        text = f"<!--{'a' * size}é-->{tag}"
        assert is_html(text.encode()) == is_html(text)


@pytest.mark.parametrize(
    "use",
    [
        copy.deepcopy,
        replace,
        to_line,
        orjson.dumps,
        lambda document: pickle.loads(pickle.dumps(document)),
        lambda document: (document.num_bytes, document.text, document.num_bytes),
    ],
)
def test_document_holding_utf8_bytes_behaves_like_one_holding_a_string(use):
    assert use(Document("a", PAGE)) == use(encoded(PAGE)) != use(Document("a", TEXT))


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("limits", "reason"),
    [
        ({"max_characters": len(PAGE), "max_tags": 5}, None),
        ({"max_characters": len(PAGE) - 1}, "too_long"),
        ({"max_tags": 4}, "too_many_tags"),
    ],
)
def test_extraction_limits_on_an_undecoded_page_count_characters_and_tags(limits, reason):
    assert Extract(replace(FAST, **limits)).judge(encoded(PAGE)) == reason


@pytest.mark.not_quick
def test_page_language_keeps_pages_as_bytes_and_extract_rescans_only_changed_pages(tmp_path, monkeypatch):
    body = PAGE.encode()
    head = b"WARC/1.0\nWARC-Type: resource\nContent-Type: text/html\nContent-Length: %d\n\n" % len(body)
    path = tmp_path / "a.warc"
    size = path.write_bytes((head + body + b"\n\n") * 3)
    piece = Piece(url=str(path), name="a.warc", file_index=0, start=0, end=size, num_bytes=size)
    monkeypatch.setattr(page_language, "Language", Mock())
    scan = Mock(wraps=page_language.scan)
    monkeypatch.setattr("tokenmill.data.extraction.fast.text.scan", scan)
    block = page_language.PageLanguage(page_language.PageLanguageConfig())
    [batch] = block.run_batches(read_batches([piece], ReaderConfig(), Account()))
    assert [document.content for document in batch] == [body] * 3
    batch[1].text = PAGE.replace("nine", "ten")
    [batch] = Extract(FAST).run_batches(iter([batch]))
    assert [document.text for document in batch] == [TEXT, TEXT.replace("nine", "ten"), TEXT]
    assert scan.call_count == 1
    assert not any(document.scanned for document in batch)
