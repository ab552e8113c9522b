import gzip
import io
import random
import re
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import zstandard
from fastwarc.stream_io import BrotliWriter
from fastwarc.warc import ArchiveIterator

from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.formats.warc import page_of
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.run_folder.jobs.job import Piece

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]
Record = Callable[..., bytes]
Write = Callable[..., Path]
CONFIG = ReaderConfig(format="warc", max_page_bytes=100_000)


def read(pieces: Sequence[Piece]) -> tuple[list[Document], Account]:
    account = Account()
    return list(read_documents(pieces, CONFIG, account)), account


def brotli(body: bytes) -> bytes:
    sink = io.BytesIO()
    writer = BrotliWriter(sink)
    writer.write(body)
    writer.close()
    return sink.getvalue()


def chunked(body: bytes) -> bytes:
    parts = [body[start : start + 100] for start in range(0, len(body), 100)]
    return b"".join(b"%x\r\n%s\r\n" % (len(part), part) for part in parts) + b"0\r\n\r\n"


def page(number: int) -> bytes:
    return f"<html><p>Page {number} {'words ' * (number * 37 % 400)}</p></html>".encode()


def test_warc_reader_keeps_html_responses_and_counts_skipped_records_by_reason(
    whole: Whole, record: Record, write_warc: Write
) -> None:
    records = [
        record("http://a/", page(1)),
        record("http://a/", page(1), kind="request"),
        record("http://b/", page(2), status=404),
        record("http://c/", b"%PDF", Content_Type="application/pdf"),
        record("http://d/", b"  "),
        record("http://e/", b"<p>" + b"x" * 200_000),
        record("http://f/", page(3), Content_Type="application/xhtml+xml; charset=utf-8"),
        record("http://g/", page(4), Content_Type=""),
        record("dns:h", b"", kind="response").replace(b"application/http; msgtype=response", b"text/dns"),
    ]
    documents, account = read(whole(write_warc("a.warc.gz", *records)))
    assert [document.url for document in documents] == ["http://a/", "http://f/", "http://g/"]
    first = documents[0]
    assert first.id == "<urn:http://a/>"
    assert first.text == page(1).decode()
    assert first.metadata == {
        "date": "2026-01-02T03:04:05Z",
        "encoding": "utf-8",
        "opt_outs": [],
        "file": "a.warc.gz",
        "offset": 0,
    }
    assert account.skipped == {
        "type_request": 1,
        "http_status": 1,
        "not_html": 1,
        "empty": 1,
        "too_large": 1,
        "not_http": 1,
    }
    assert account.broken == {}


@pytest.mark.parametrize(
    ("encode", "headers"),
    [
        (gzip.compress, {"Content_Encoding": "gzip"}),
        (zlib.compress, {"Content_Encoding": "deflate"}),
        (brotli, {"Content_Encoding": "br"}),
        (lambda body: zlib.compress(body)[2:-4], {"Content_Encoding": "deflate"}),  # without zlib's header
        (zstandard.compress, {"Content_Encoding": "zstd"}),
        (chunked, {"Transfer_Encoding": "chunked"}),
        (
            lambda body: chunked(gzip.compress(body)),
            {"Transfer_Encoding": "chunked", "Content_Encoding": "GZIP"},
        ),
        (lambda body: gzip.compress(zstandard.compress(body)), {"Content_Encoding": "zstd, gzip"}),
        (lambda body: gzip.compress(body[:50]) + gzip.compress(body[50:]), {"Content_Encoding": "gzip"}),
        (lambda body: body, {"Content_Encoding": "identity"}),
        (lambda body: body, {"Content_Encoding": "none, utf-8"}),
        # decoded by the crawler, which kept the headers
        (lambda body: body, {"Transfer_Encoding": "chunked", "Content_Encoding": "br"}),
        (lambda body: body, {"Transfer_Encoding": "chunked", "Content_Encoding": "zstd, deflate, gzip"}),
        (gzip.compress, {"Transfer_Encoding": "chunked", "Content_Encoding": "gzip"}),
    ],
)
def test_http_body_is_decoded_for_each_content_and_transfer_encoding(
    whole: Whole,
    record: Record,
    write_warc: Write,
    encode: Callable[[bytes], bytes],
    headers: dict[str, str],
) -> None:
    path = write_warc("a.warc.gz", record("http://a/", encode(page(9)), **headers))
    documents, account = read(whole(path))
    assert [document.text for document in documents] == [page(9).decode()], account


def test_http_body_with_corrupt_gzip_is_counted_as_broken(
    whole: Whole, record: Record, write_warc: Write
) -> None:
    damaged = bytearray(gzip.compress(page(9), mtime=0x3C3C3C3C))  # holds the letter <
    damaged[12] ^= 255
    path = write_warc(
        "a.warc.gz",
        record("http://a/", bytes(damaged), Content_Encoding="gzip"),
        record("http://b/", page(2)),
    )
    documents, account = read(whole(path))
    assert [document.url for document in documents] == ["http://b/"]
    assert account.broken == {"http": 1}


@pytest.mark.not_quick
def test_http_body_that_decompresses_beyond_the_size_limit_is_skipped(
    whole: Whole, record: Record, write_warc: Write
) -> None:
    bomb = gzip.compress(b"<p>" + b"a" * 50_000_000)
    documents, account = read(
        whole(write_warc("a.warc.gz", record("http://a/", bomb, Content_Encoding="gzip")))
    )
    assert documents == []
    assert account.skipped == {"too_large": 1}


def test_warc_and_http_headers_with_bare_line_feeds_are_read(
    whole: Whole, record: Record, write_warc: Write
) -> None:
    """As in ClueWeb09, whose WARC headers do as well."""
    records = [record(f"http://{i}/", page(i)) for i in range(3)]
    records[1] = with_head(records[1], lambda head: head.replace(b"\r\n", b"\n"))
    records[2] = records[2].replace(b"\r\n", b"\n").replace(b"WARC/1.0", b"WARC/0.18")
    length = len(records[2].partition(b"\n\n")[2]) - 2
    records[2] = re.sub(rb"Content-Length: \d+", b"Content-Length: %d" % length, records[2])
    documents, account = read(whole(write_warc("a.warc.gz", *records)))
    assert [document.text for document in documents] == [page(i).decode() for i in range(3)]
    assert (account.skipped, account.broken, account.noted) == ({}, {}, {})


def with_head(record: bytes, change: Callable[[bytes], bytes]) -> bytes:
    """A record with other HTTP headers, of the right length."""
    fields, _, message = record.removesuffix(b"\r\n\r\n").partition(b"\r\n\r\n")
    head, end, body = message.partition(b"\r\n\r\n")
    message = change(head + end) + body
    fields = re.sub(rb"Content-Length: \d+", b"Content-Length: %d" % len(message), fields)
    return fields + b"\r\n\r\n" + message + b"\r\n\r\n"


def test_warc_and_http_header_names_are_case_insensitive(
    whole: Whole, record: Record, write_warc: Write
) -> None:
    """Some tools write them in lower case, some servers in upper."""
    text = "Größe".encode("iso-8859-2")
    item = record("http://a/", page(1) + text, Content_Type='TEXT/HTML; Charset="iso-8859-2"')
    fields, end, message = item.partition(b"\r\n\r\n")
    fields = re.sub(rb"(?m)^[\w-]+:", lambda name: name[0].lower(), fields)
    message = message.replace(b"Content-Type", b"CONTENT-TYPE")
    documents, account = read(
        whole(write_warc("a.warc.gz", fields + end + message, record("http://b/", page(2))))
    )
    assert [document.url for document in documents] == ["http://a/", "http://b/"], account
    assert documents[0].metadata["encoding"] == "iso8859-2"
    assert documents[0].text.endswith("Größe")


def resource(url: str, body: bytes, content_type: str) -> bytes:
    head = (
        f"WARC/1.0\r\nWARC-Type: resource\r\nWARC-Target-URI: {url}\r\nWARC-Record-ID: <urn:{url}>\r\n"
        f"Content-Type: {content_type}\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    return head.encode() + body + b"\r\n\r\n"


def test_warc_resource_records_with_html_become_documents(whole: Whole, write_warc: Write) -> None:
    """As warcit packs the files of a folder."""
    records = [
        resource("http://a/", page(1), "text/html"),
        resource("http://b/", "Ж".encode("cp1251") * 9, "application/xhtml+xml; charset=windows-1251"),
        resource("http://c/", b"User-agent: *", "text/plain"),
        resource("http://d/", page(4), ""),
    ]
    documents, account = read(whole(write_warc("a.warc.gz", *records)))
    assert [document.url for document in documents] == ["http://a/", "http://b/", "http://d/"]
    assert documents[1].text == "Ж" * 9
    assert account.skipped == {"not_html": 1}


IMAGES = {
    "png": b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR\0\0\1\0\0\0\1\0\x08\6\0\0\0" + bytes(range(256)),
    "jpeg with XMP": b"\xff\xd8\xff\xe1\0\x20Exif\0\0II*\0\x08\0\0\0\0\0<x:xmpmeta><rdf:RDF>" + bytes(100),
    "gif": b"GIF89a\1\0\1\0\x80\0\0\xff\xff\xff\0\0\0!\xf9\4\1\0\0\0\0,\0\0\0\0\1\0\1\0\0\2\2D\1\0;",
    "pdf": b"%PDF-1.7\n1 0 obj\n<</Type /Catalog>>\nendobj\n" * 40,
}


@pytest.mark.parametrize("name", IMAGES)
def test_image_served_as_html_is_skipped_as_binary(
    whole: Whole, record: Record, write_warc: Write, name: str
) -> None:
    utf_16 = page(3).decode().encode("utf-16-le")
    records = [
        record("http://a/", IMAGES[name]),
        record("http://b/", utf_16),
        record("http://c/", page(2) + b"\1"),
    ]
    documents, account = read(whole(write_warc("a.warc.gz", *records)))
    assert [document.url for document in documents] == ["http://b/", "http://c/"]
    assert documents[0].text == page(3).decode()
    assert account.skipped == {"binary": 1}


def with_field(record: bytes, field: bytes) -> bytes:
    return record.replace(b"WARC-Date", field + b"\r\nWARC-Date", 1)


def test_records_that_the_crawler_truncated_are_marked(
    whole: Whole, record: Record, write_warc: Write
) -> None:
    cut = gzip.compress(random.Random(1).randbytes(3000).hex().encode() + page(9))[:1000]
    records = [
        with_field(record("http://a/", page(1)[:30]), b"WARC-Truncated: length"),
        with_field(record("http://b/", cut, Content_Encoding="gzip"), b"warc-truncated: time"),
        record("http://c/", cut, Content_Encoding="gzip"),
        record("http://d/", page(2)),
    ]
    documents, account = read(whole(write_warc("a.warc.gz", *records)))
    assert [document.metadata.get("truncated") for document in documents] == ["length", "time", None, None]
    assert documents[1].text == documents[2].text
    assert len(documents[1].text) > 1000
    assert account.noted == {"truncated_by_crawler": 2, "body_without_end": 1}
    assert account.broken == {}


def test_crawler_identified_payload_type_is_used_when_content_type_is_missing(
    whole: Whole, record: Record, write_warc: Write
) -> None:
    bare = record("http://a/", b"<p>Words.</p>", Content_Type="")
    records = [
        with_field(bare, b"WARC-Identified-Payload-Type: text/html"),
        with_field(bare, b"WARC-Identified-Payload-Type: text/css"),
        bare,
    ]
    documents, account = read(whole(write_warc("a.warc.gz", *records)))
    assert [document.text for document in documents] == ["<p>Words.</p>"]
    assert account.skipped == {"not_html": 2}


def layouts(record: Record) -> dict[str, bytes]:
    records = [record(f"http://{i}/", page(i)) for i in range(12)]
    members = [gzip.compress(item) for item in records]
    damaged = bytearray(members[5])
    damaged[60] ^= 255
    checksum = bytearray(members[5])
    checksum[-6] ^= 255
    torn = members[5][:-900] + b"\x00\xff\xff\x00\x00"
    text = b"".join(records)
    frames = [zstandard.compress(item) for item in records]
    samples = [record(f"http://{i}/", page(i)) for i in range(400)]
    trained = zstandard.train_dictionary(4000, samples)
    packer = zstandard.ZstdCompressor(dict_data=trained)
    known = b"".join(map(packer.compress, records))
    return {
        "members": b"".join(members),
        "zstd": b"".join(frames),
        "zstd, one frame": zstandard.compress(text),
        "zstd, pairs": b"".join(zstandard.compress(records[i] + records[i + 1]) for i in range(0, 12, 2)),
        "zstd, dictionary": skippable(trained.as_bytes()) + known,
        "zstd, packed dictionary": skippable(zstandard.compress(trained.as_bytes())) + known,
        "zstd, damaged frame": b"".join(
            [*frames[:5], frames[5][:40] + b"\xff" * 9 + frames[5][49:], *frames[6:]]
        ),
        "zstd, cut off": b"".join(frames)[:-50],
        "one member": gzip.compress(text),
        "pairs": b"".join(gzip.compress(records[i] + records[i + 1]) for i in range(0, 12, 2)),
        "members at wrong places": b"".join(
            gzip.compress(text[i : i + 700]) for i in range(0, len(text), 700)
        ),
        "damaged member": b"".join([*members[:5], bytes(damaged), *members[6:]]),
        "wrong checksum": b"".join([*members[:5], bytes(checksum), *members[6:]]),
        "member torn in two": b"".join([*members[:5], torn, *members[6:]]),
        "garbage between": b"".join([*members[:5], b"garbage\x1f\x8b\x08garbage" * 3, *members[5:]]),
        "cut off": b"".join(members)[:-50],
        "padding": b"".join(members) + b"\0" * 100,
        "plain": text,
        "plain, damaged": text.replace(b"WARC/1.0", b"WURC/1.0", 6).replace(b"WURC/1.0", b"WARC/1.0", 5),
        "plain, cut off": text[:-300],
    }


def skippable(dictionary: bytes) -> bytes:
    return b"\x5d\x2a\x4d\x18" + len(dictionary).to_bytes(4, "little") + dictionary


WANTED = {
    "zstd, damaged frame": (11, {"damaged": 1}),
    "zstd, cut off": (11, {"cut_off": 1}),
    "damaged member": (11, {"damaged": 1}),
    "wrong checksum": (11, {"damaged": 1}),
    "member torn in two": (11, {"garbage": 1}),
    "garbage between": (12, {"garbage": 1}),
    "cut off": (11, {"cut_off": 1}),
    "plain, damaged": (11, {"damaged": 1}),
    "plain, cut off": (11, {"cut_off": 1}),
}
NAMES = [
    "members",
    "zstd",
    "zstd, one frame",
    "zstd, pairs",
    "zstd, dictionary",
    "zstd, packed dictionary",
    "zstd, damaged frame",
    "zstd, cut off",
    "one member",
    "pairs",
    "members at wrong places",
    "damaged member",
    "wrong checksum",
    "member torn in two",
    "garbage between",
    "cut off",
    "padding",
    "plain",
    "plain, damaged",
    "plain, cut off",
]


@pytest.mark.not_quick
@pytest.mark.parametrize("name", NAMES)
def test_splitting_a_warc_file_at_any_byte_offsets_gives_the_same_documents(
    tmp_path: Path, whole: Whole, cut: Cut, record: Record, name: str
) -> None:
    path = tmp_path / "a.warc"
    path.write_bytes(layouts(record)[name])
    [piece] = whole(path)
    documents, account = read([piece])
    count, broken = WANTED.get(name, (12, {}))
    assert (len(documents), account.broken) == (count, broken)
    keys = [document.key for document in documents]
    assert keys == sorted(set(keys))
    texts = [document.text for document in documents]
    chance = random.Random(2)
    for _ in range(25):
        pieces = cut(piece, chance.sample(range(1, piece.num_bytes), chance.randint(1, 6)))
        again, other = read(pieces)
        assert [document.text for document in again] == texts
        assert [document.key for document in again] == keys
        assert other.broken == account.broken


def test_warc_record_with_wrong_gzip_checksum_is_counted_as_damaged(
    tmp_path: Path, whole: Whole, record: Record, write_warc: Write
) -> None:
    """The checksum comes after the page has been read."""
    body = random.Random(1).randbytes(100_000).hex().encode()
    body = body[: (1 << 16) + 3 + 65_000 - len(record("http://0/", b"x" * 65_000))]  # ends with a read
    path = write_warc("a.warc.gz", *(record(f"http://{i}/", body) for i in range(3)))
    data = bytearray(path.read_bytes())
    data[len(data) // 3 - 6] ^= 255
    path.write_bytes(data)
    documents, account = read_all(whole(path))
    assert [document.url for document in documents] == ["http://1/", "http://2/"]
    assert (account.documents, account.broken) == (2, {"damaged": 1})


def test_non_warc_file_counts_as_broken_once_even_when_split(tmp_path: Path, whole: Whole, cut: Cut) -> None:
    for data in (b"filedesc://x.arc 0.0.0.0 text/plain 200\n" * 50, b"\x89PNG" * 50):
        path = tmp_path / "a.warc.gz"
        for stored in (data, gzip.compress(data)):
            path.write_bytes(stored)
            pieces = cut(whole(path)[0], [len(stored) // 2])
            documents, account = read(pieces)
            assert (documents, account.broken) == ([], {"not_warc": 1})


def test_warc_files_from_other_tools_give_expected_documents_whole_or_split(
    shared_data: Path, whole: Whole, cut: Cut
) -> None:
    """Every record of every file is a document, or counted with a reason; cuts change nothing."""
    paths = sorted((shared_data / "warc_asis").iterdir())
    assert len(paths) == 24
    chance = random.Random(3)
    totals: dict[str, tuple[int, dict[str, int]]] = {}
    for path in paths:
        [piece] = whole(path)
        documents, account = read_all([piece])
        totals[path.name] = len(documents), account.broken
        for _ in range(3):
            pieces = cut(piece, chance.sample(range(1, piece.num_bytes), 4))
            again, _ = read_all(pieces)
            assert [(d.key, d.text) for d in again] == [(d.key, d.text) for d in documents], path
    assert {name: broken for name, (_, broken) in totals.items() if broken} == {
        "archivesunleashed_aut__example.arc.gz": {"not_warc": 1},
        "chatnoir-eu_chatnoir-resiliparse__clipped.warc.gz": {"cut_off": 1},
    }
    assert totals["allenai_dolma__sample-0000.warc.gz"][0] == 22
    assert totals["webrecorder_warcio__example-wrong-chunks.warc.gz"][0] == 1
    assert sum(count for count, _ in totals.values()) == 147  # one of them of a WET file


def read_all(pieces: Sequence[Piece]) -> tuple[list[Document], Account]:
    account = Account()
    return list(read_documents(pieces, ReaderConfig(format="warc"), account)), account


def test_page_of_converts_a_fastwarc_record_to_a_document(
    whole: Whole, record: Record, write_warc: Write
) -> None:
    [piece] = whole(write_warc("a.warc.gz", record("http://a/", page(1), Content_Encoding="identity")))
    source = ReadContext(piece=piece, config=CONFIG, account=Account())
    item = next(iter(ArchiveIterator(io.BytesIO(record("http://a/", page(1))), parse_http=False)))
    document = page_of(item, "here", source)
    assert document is not None
    assert (document.id, document.text) == ("<urn:http://a/>", page(1).decode())
