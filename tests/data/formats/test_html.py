"""HTML files as documents, and the block ``extract`` over pages and plain texts together."""

import gzip
import tracemalloc
from dataclasses import replace
from pathlib import Path

import pytest

from tokenmill.data.document import Document
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.text.html_detection import is_html
from tokenmill.run_folder.jobs.job import Piece

BODY = "<p>" + "Ein Satz über den Fluß und die alte Mühle. " * 20 + "</p>"
PAGE = f"<!DOCTYPE html><html><head><meta charset='iso-8859-1'></head><body>{BODY}</body></html>"


def read(path: Path, config: ReaderConfig | None = None) -> tuple[list[Document], Account]:
    size, account = path.stat().st_size, Account()
    piece = Piece(url=str(path), name=path.name, file_index=3, start=0, end=size, num_bytes=size)
    return list(read_documents([piece], config, account)), account


@pytest.mark.parametrize("name", ["page.html", "page.HTM", "page.html.gz"])
def test_html_file_is_read_in_its_declared_encoding(name: str, tmp_path: Path) -> None:
    data = PAGE.encode("iso-8859-1")
    (tmp_path / name).write_bytes(gzip.compress(data) if name.endswith("gz") else data)
    [document], account = read(tmp_path / name)
    assert document.text == PAGE
    assert (document.id, document.file_index, account.documents) == (name, 3, 1)


def test_oversized_and_empty_html_files_give_no_documents(tmp_path: Path) -> None:
    (tmp_path / "large.html").write_text(PAGE)
    found, account = read(tmp_path / "large.html", ReaderConfig(max_page_bytes=100))
    assert (found, account.skipped) == ([], {"too_large": 1})
    (tmp_path / "blank.html").write_text("\n")
    assert read(tmp_path / "blank.html")[0] == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (PAGE, True),
        ("\ufeff<?xml version='1.0'?>\n<!-- a note -->\n<html lang='de'>", True),
        ("<HTML>", True),
        ("<p class=a>Hello", True),
        ("Dear Anna, <p> is a tag.", False),
        ("<3 thank you", False),
        ('<div align="center">\n<img src="logo.png">\n</div>\n\n# Werkzeug\n\nA library.', False),
        ("<p>Read [the manual](https://example.org).</p>", False),
        ("<title>A page</title>\n# not a heading", True),
        ("<person> I do not know.", False),
        ("", False),
    ],
)
def test_is_html_distinguishes_html_from_plain_text(text: str, expected: bool) -> None:
    assert is_html(text) is expected


@pytest.mark.not_quick
def test_extract_block_with_only_html_leaves_plain_text_unchanged() -> None:
    letter = "Dear Anna,\n\n  5 < 6, and thank you.\n"
    documents = [Document("page", PAGE), Document("letter", letter), Document("blank", " \n")]
    block = Extract(ExtractConfig(only_html=True))
    page, found = block.run(iter(documents))
    assert found.text == letter
    assert page.text.startswith("Ein Satz über den Fluß")
    assert "<" not in page.text
    assert block.tally.dropped == {"no_text": 1}


@pytest.mark.not_quick
def test_only_html_extracts_a_page_that_begins_with_text_but_not_its_stored_text(tmp_path: Path) -> None:
    (tmp_path / "page.html").write_text(f"Warning: headers already sent<br>{PAGE}", encoding="iso-8859-1")
    [page], _ = read(tmp_path / "page.html")
    config = ExtractConfig(extractor="fast", only_html=True)
    piece = Piece(url="page.html", name="page.html", file_index=3, start=0, end=1, num_bytes=1)
    assert Extract(config, [piece]).judge(page) is None
    assert "Fluß" in page.text
    assert "<" not in page.text

    page.text = "Include <vector> for std::vector<int>."
    assert Extract(config, [replace(piece, url="00000.jsonl.zst")]).judge(page) is None
    assert page.text == "Include <vector> for std::vector<int>."


def test_oversized_gzipped_html_is_skipped_without_full_decompression(tmp_path):
    (tmp_path / "a.html.gz").write_bytes(gzip.compress(b"<p>" + b"a" * 10_000_000) * 30)
    tracemalloc.start()
    _, account = read(tmp_path / "a.html.gz", ReaderConfig(max_page_bytes=100))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert account.skipped == {"too_large": 1}
    assert peak < 100_000_000
