"""The input of whole recipes: WARC files of real pages, none of which is there twice.

The pages of the real data come first, where it is at hand (docs/development/contributing.md). Manuals from
Debian 12's packages fill up to the size; ``apt-get download`` fetches them, and nothing is installed. The
pages are dealt to the files by their checksums, so that each file is a sample of the whole.
"""

import hashlib
import json
import lzma
import shutil
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tools.bench.data.frame import Bench
from tools.lib.program import shared_data

from tokenmill.recipes.sample_data.warc import Page, response_record

PACKAGES = (
    "postgresql-doc-15",
    "python-django-doc",
    "sqlite3-doc",
    "python3.11-doc",
    "git-doc",
    "apache2-doc",
    "debian-handbook",
    "linux-doc-6.1",
    "python-scipy-doc",
)
HTML_BYTES, QUICK_HTML_BYTES = 300_000_000, 100_000_000
NUM_FILES = 12
MIN_PAGE_BYTES = 500
READ_BYTES = 1 << 16


@dataclass(frozen=True, kw_only=True)
class Capture:
    """A page and its records."""

    source: str
    html: bytes
    records: bytes
    """Gzip members: the response, after the other records that preceded it in a crawl."""


def crawl_files(bench: Bench) -> list[Path]:
    """Return the files of ``--crawl``, or else those that are made here."""
    if bench.crawl is None:
        return build_crawl(bench.cache, QUICK_HTML_BYTES if bench.quick else HTML_BYTES)
    files = sorted(path.resolve() for path in bench.crawl.glob("**/*.warc.gz"))
    if not files:
        sys.exit(f"--crawl: {bench.crawl} holds no *.warc.gz")
    print(f"{len(files)} files, {sum(path.stat().st_size for path in files) / 1e6:.0f} MB in gzip")
    return files


def build_crawl(cache: Path, html_bytes: int) -> list[Path]:
    """Return WARC files with at least so many bytes of HTML, made once, and print what they hold."""
    kind = "with" if shared_data().is_dir() else "without"
    folder = cache / f"crawl-{html_bytes}-{kind}-real-data"
    facts = folder / "sources.json"
    if not facts.exists():
        folder.mkdir(parents=True, exist_ok=True)
        facts.write_text(json.dumps(write_files(folder, html_bytes)))
    sources = json.loads(facts.read_text())
    sources["in all, no page twice"] = [sum(column) for column in zip(*sources.values(), strict=True)]
    for name, (num_pages, html, stored) in sources.items():
        print(
            f"{name:<52} {num_pages:>6,} pages {html / 1e6:>6.1f} MB of HTML {stored / 1e6:>5.1f} MB in gzip"
        )
    return sorted(folder.glob("*.warc.gz"))


def write_files(folder: Path, html_bytes: int) -> dict[str, list[int]]:
    """Write the files; return the pages, bytes of HTML and stored bytes of each source."""
    records: dict[bytes, bytes] = {}
    sources: dict[str, list[int]] = {}
    total = 0
    for capture in all_captures():
        digest = hashlib.sha256(capture.html).digest()
        if digest in records:
            continue
        records[digest] = capture.records
        counts = sources.setdefault(capture.source, [0, 0, 0])
        for index, count in enumerate((1, len(capture.html), len(capture.records))):
            counts[index] += count
        total += len(capture.html)
        if total >= html_bytes:
            break
    else:
        sys.exit(f"all sources together have only {total / 1e6:.0f} MB of HTML; give WARC files with --crawl")
    ordered = [records[digest] for digest in sorted(records)]
    for number in range(NUM_FILES):
        (folder / f"{number:05}.warc.gz").write_bytes(b"".join(ordered[number::NUM_FILES]))
    return sources


def all_captures() -> Iterator[Capture]:
    """Yield the pages of all sources; a package is fetched only when its pages are needed."""
    for path in sorted(shared_data().glob("crawl-data/**/*.warc.gz")):
        yield from crawled_pages(path)
    for path in shared_data().glob("page_types/pages.jsonl.xz"):
        with lzma.open(path) as file:
            for row in map(json.loads, file):
                html = row["html_latin1"].encode("latin-1")
                yield new_capture("WCXB: threads, shops, listings", row["url"], html)
    for package in PACKAGES:
        yield from manual_pages(package)


def new_capture(source: str, url: str, html: bytes) -> Capture:
    """Return a page with a record that is made for it."""
    record = response_record(Page(url=url, html=html, seconds=0, source=source))
    return Capture(source=source, html=html, records=record)


def crawled_pages(path: Path) -> Iterator[Capture]:
    """Yield the pages of a WARC file with their records as they are."""
    data = path.read_bytes()
    start = offset = 0
    while offset < len(data):
        decoder = zlib.decompressobj(31)
        record = b""
        while not decoder.eof:
            if offset == len(data):
                sys.exit(f"{path} is cut off")
            part = data[offset : offset + READ_BYTES]
            record += decoder.decompress(part)
            offset += len(part) - len(decoder.unused_data)
        head, _, block = record.partition(b"\r\n\r\n")
        if b"WARC-Type: response" in head:
            html = block.partition(b"\r\n\r\n")[2].removesuffix(b"\r\n\r\n")
            yield Capture(source="the crawl of the real data", html=html, records=data[start:offset])
            start = offset


def manual_pages(package: str) -> Iterator[Capture]:
    """Yield the HTML files of a Debian package."""
    if not shutil.which("apt-get"):
        sys.exit("the input is made with Debian's apt-get, which is missing; give WARC files with --crawl")
    with tempfile.TemporaryDirectory() as name:
        command = ["apt-get", "download", "-q", package]
        done = subprocess.run(command, cwd=name, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"{' '.join(command)}: {done.stderr.strip()}; run apt-get update, or give --crawl")
        [archive] = Path(name).glob("*.deb")
        root = Path(name, "files")
        subprocess.run(["dpkg", "-x", str(archive), str(root)], check=True)
        source = "Debian's " + " ".join(archive.name.replace("%3a", ":").split("_")[:2])
        for path in sorted(root.rglob("*.html")):
            if not path.is_symlink() and path.stat().st_size >= MIN_PAGE_BYTES:
                url = f"https://{package.replace('.', '-')}.invalid/{path.relative_to(root)}"
                yield new_capture(source, url, path.read_bytes())
