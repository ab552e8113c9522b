"""The inputs of tools.bench.commands. Each is ten files of the same mixture, so the first one is a tenth."""

import gzip
import lzma
import random
import re
from pathlib import Path
from typing import Any

import orjson
import pyarrow as pa
import pyarrow.parquet as pq
from fastwarc.warc import ArchiveIterator, WarcRecordType

NUM_FILES = 10
ROWS_PER_FILE = {"long": 10_000, "short": 100_000}
HTTP_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n"


def write_texts(data: Path, folder: Path) -> None:
    """Write documents of 3 kB, of 150 bytes and of 10 MB, from real sentences in a random order.

    Their vocabulary is smaller than a crawl's, which favours every word cache.
    """
    lines = lzma.decompress((data / "text/novels/train.jsonl.xz").read_bytes()).splitlines()
    lines += gzip.decompress((data / "text/wikitext2_valid.jsonl.gz").read_bytes()).splitlines()
    text = "\n".join(orjson.loads(line)["text"] for line in lines)
    text = text.replace("\u2060", "").replace("\ufeff", "").replace("\u200a", " ")
    sentences = [sentence for sentence in re.findall(r"[^.!?]+[.!?]+", text) if 30 < len(sentence) < 600]
    brief = [sentence for sentence in sentences if len(sentence) < 120]
    rng = random.Random(0)
    for name in ROWS_PER_FILE:
        for number in range(NUM_FILES):
            rows = _make_rows(name, number, sentences if name == "long" else brief, rng)
            _write_lines(folder / f"{name}-{number}.jsonl", rows)
            table = pa.Table.from_pylist(rows)
            pq.write_table(table, folder / f"{name}-{number}.parquet", row_group_size=len(rows) // 10)
    huge = [{"text": "".join(rng.choices(sentences, k=100_000))[:10_000_000]} for _ in range(5)]
    _write_lines(folder / "huge.jsonl", huge)


def write_three_rows(folder: Path) -> None:
    """Write three of the short rows in both formats. A command's time for them is its start-up."""
    with (folder / f"short-{NUM_FILES - 1}.jsonl").open("rb") as file:
        rows = [orjson.loads(file.readline()) for _ in range(3)]
    _write_lines(folder / "three.jsonl", rows)
    pq.write_table(pa.Table.from_pylist(rows), folder / "three.parquet")


def link_copies(folder: Path, pattern: str, num_copies: int) -> str:
    """Give each file that matches a pattern several names in a subfolder, and return their pattern."""
    copies = folder / f"copies-{num_copies}"
    copies.mkdir(exist_ok=True)
    for path in folder.glob(pattern):
        for number in range(num_copies):
            link = copies / f"{number}-{path.name}"
            link.unlink(missing_ok=True)
            link.hardlink_to(path)
    return f"{copies.name}/*-{pattern}"


def _make_rows(name: str, number: int, sentences: list[str], rng: random.Random) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    for index in range(ROWS_PER_FILE[name]):
        if index % 10 == 9:  # a near copy
            text = rng.choice(rows)["text"] + " Share"
        else:
            count = 3 + int(rng.lognormvariate(2.6, 0.85)) if name == "long" else 2
            text = "".join(rng.choices(sentences, k=count)).strip()
        row = {"id": f"{number}-{index}", "text": text}
        if name == "long":
            url = f"https://site{rng.randrange(5000)}.example/{index}"
            row |= {"url": url, "dump": "2026-47", "score": rng.random()}
        rows.append(row)
    return rows


def _write_lines(path: Path, rows: list[dict[str, Any]]) -> None:
    path.write_bytes(b"\n".join(map(orjson.dumps, rows)) + b"\n")


def write_crawl(data: Path, folder: Path) -> None:
    """Deal the real pages of the crawl and of WCXB into archives: 1,603 pages with 210 MB of HTML."""
    lines = lzma.decompress((data / "page_types/pages.jsonl.xz").read_bytes()).splitlines()
    pages = [
        (row["url"], HTTP_HEAD + row["html_latin1"].encode("latin-1")) for row in map(orjson.loads, lines)
    ]
    for path in sorted(data.glob("crawl-data/*/segments/*/warc/*.warc.gz")):
        with path.open("rb") as file:
            records = ArchiveIterator(file, record_types=WarcRecordType.response, parse_http=False)
            pages += [(record.headers["WARC-Target-URI"], record.reader.read()) for record in records]
    random.Random(0).shuffle(pages)
    for number in range(NUM_FILES):
        with (folder / f"crawl-{number}.warc.gz").open("wb") as archive:
            for index, (url, block) in enumerate(pages[number::NUM_FILES]):
                head = (
                    f"WARC/1.0\r\nWARC-Type: response\r\nWARC-Record-ID: <urn:page:{number}-{index}>\r\n"
                    f"WARC-Date: 2026-11-23T14:00:00Z\r\nWARC-Target-URI: {url}\r\n"
                    "WARC-Identified-Payload-Type: text/html\r\n"
                    "Content-Type: application/http; msgtype=response\r\n"
                    f"Content-Length: {len(block)}\r\n\r\n"
                )
                archive.write(gzip.compress(head.encode() + block + b"\r\n\r\n", 6, mtime=0))
