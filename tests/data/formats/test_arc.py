import gzip
import random
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Job, Piece

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]
HEAD = b"1 0 InternetArchive\nURL IP-address Archive-date Content-type Archive-length\n"


def record(url: str, body: bytes, kind: str = "text/html") -> bytes:
    return f"{url} 192.0.2.1 20260102030405 {kind} {len(body)}\n".encode() + body + b"\n"


def page(number: int, status: int = 200) -> bytes:
    html = f"<html><p>Page {number} {'words ' * (number * 37 % 300)}</p></html>"
    return f"HTTP/1.1 {status} OK\r\nContent-Type: text/html\r\n\r\n{html}".encode()


RECORDS = [
    record("filedesc://a.arc", HEAD, "text/plain"),
    *(record(f"http://{i}/with space", page(i)) for i in range(9)),
    record("dns:example.org", b"20260102030405\nexample.org. 1 IN A 192.0.2.1\n", "text/dns"),
    record("http://gone/", page(1, 404)),
    record("http://large/", page(1) + b"x" * 300_000),
    record("http://last/", page(3)),
]
SKIPPED = {"type_arc_header": 1, "not_http": 1, "http_status": 1, "too_large": 1}
URLS = [*(f"http://{i}/with space" for i in range(9)), "http://last/"]


def read(pieces: Sequence[Piece]) -> tuple[list[Document], Account]:
    account = Account()
    return list(read_documents(pieces, ReaderConfig(max_page_bytes=200_000), account)), account


LAYOUTS = {
    "members.arc.gz": b"".join(map(gzip.compress, RECORDS)),
    "one.arc.gz": gzip.compress(b"".join(RECORDS)),
    "pairs.arc.gz": b"".join(gzip.compress(b"".join(RECORDS[i : i + 2])) for i in range(0, len(RECORDS), 2)),
    "plain.arc": b"".join(RECORDS),
}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", LAYOUTS)
def test_arc_file_gives_the_same_documents_however_it_is_split(
    tmp_path: Path, whole: Whole, cut: Cut, name: str
) -> None:
    path = tmp_path / name
    path.write_bytes(LAYOUTS[name])
    [piece] = whole(path)
    documents, account = read([piece])
    assert [document.url for document in documents] == URLS
    assert (account.skipped, account.broken) == (SKIPPED, {})
    assert documents[0].text.startswith("<html><p>Page 0")
    assert documents[0].metadata["date"] == "2026-01-02T03:04:05Z"
    keys = [document.key for document in documents]
    assert keys == sorted(set(keys))
    chance = random.Random(5)
    for _ in range(25):
        again, account = read(cut(piece, chance.sample(range(1, piece.num_bytes), 4)))
        assert [document.key for document in again] == keys
        assert (account.skipped, account.broken) == (SKIPPED, {})


@pytest.mark.parametrize("name", ["members.arc.gz", "plain.arc"])
@pytest.mark.parametrize("harm", ["length", "cut", "member"])
def test_damaged_arc_record_loses_only_that_record(
    tmp_path: Path, whole: Whole, cut: Cut, name: str, harm: str
) -> None:
    is_gzip = name.endswith("gz")
    records = list(RECORDS)
    if harm == "length":
        records[4] = records[4].replace(b"text/html ", b"text/html x", 1)
    parts = list(map(gzip.compress, records)) if is_gzip else records
    if harm == "member":
        parts[4] = parts[4][:30] + b"\xff\xff\xff" + parts[4][33:] if is_gzip else b"no record at all\n"
    if harm == "cut":
        parts[-1] = parts[-1][:-60]
    path = tmp_path / name
    path.write_bytes(b"".join(parts))
    documents, account = read(whole(path))
    lost = URLS[-1] if harm == "cut" else URLS[3]
    assert [document.url for document in documents] == [url for url in URLS if url != lost]
    assert sum(account.broken.values()) == 1
    again, _ = read(cut(whole(path)[0], [path.stat().st_size // 3, path.stat().st_size // 2]))
    assert [document.key for document in again] == [document.key for document in documents]


def test_arc_reader_decodes_http_bodies_and_skips_binary_content(tmp_path: Path, whole: Whole) -> None:
    """HTTP headers in line feeds, an encoded body, an image that is called HTML."""
    head = b"HTTP/1.0 200 OK\nContent-type: text/html\n"
    records = [
        record("http://a/", head + b"Content-Encoding: gzip\n\n" + gzip.compress(b"<p>One.</p>")),
        record("http://b/", head + b"\n\x89PNG\r\n\x1a\n" + bytes(range(99))),
    ]
    path = tmp_path / "a.arc"
    path.write_bytes(b"".join(records))
    documents, account = read(whole(path))
    assert [document.text for document in documents] == ["<p>One.</p>"]
    assert account.skipped == {"binary": 1}


def test_warc_content_in_an_arc_file_counts_as_one_broken_file(tmp_path: Path, whole: Whole) -> None:
    for name, data in (("a.arc", b"WARC/1.0\r\n" * 20), ("b.arc.gz", gzip.compress(b"WARC/1.0\r\n" * 20))):
        path = tmp_path / name
        path.write_bytes(data)
        documents, account = read(whole(path))
        assert (documents, account.broken) == ([], {"not_arc": 1})


@pytest.mark.parametrize(
    ("name", "first_record"),
    [("a.arc", RECORDS[1]), ("a.warc", b"WARC/1.0\r\nWARC-Type: warcinfo\r\nContent-Length: 0\r\n\r\n")],
    ids=["arc", "warc"],
)
def test_error_for_a_damaged_archive_quotes_none_of_its_content(
    tmp_path: Path, whole: Whole, name: str, first_record: bytes
) -> None:
    (tmp_path / name).write_bytes(first_record + b"ann@kettlefirm.de\n")
    _, account = read(whole(tmp_path / name))
    with pytest.raises(FormatError, match="expected the start of") as caught:
        account.check(Job(name="extract", entry="tokenmill.data.pipeline.run"))
    assert "kettlefirm" not in str(caught.value)
