"""Real pages with code, tables and formulas as a crawl, and texts of other origins to score models on."""

import gzip
import hashlib
import json
import lzma
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tools.lib.extraction_pages import MANUALS, read_manuals

from tokenmill.recipes.sample_data.warc import Page, pack

PAGE_BYTES = range(4_000, 150_000)
HELDOUT = {
    "code": "code/code.jsonl.gz",
    "maths": "eval/math500.jsonl.gz",
    "wikipedia": "text/xquad_wikipedia.jsonl.gz",
    "novels": "text/novels/heldout.jsonl.xz",
}
HELDOUT_DOCUMENTS = 90
HELDOUT_CHARACTERS = 1200


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Read compressed JSON lines."""
    data = (lzma if path.suffix == ".xz" else gzip).decompress(path.read_bytes())
    return [json.loads(line) for line in data.splitlines()]


def shuffled(text: str) -> bytes:
    """Sort key that gives the same random order everywhere."""
    return hashlib.sha256(text.encode()).digest()


def manual_pages(cache: Path, num_pages: int) -> Iterator[Page]:
    """A random sample of each manual, indexes included, and more of its pages with TeX, which are rare."""
    if not all((cache / package).exists() for package in MANUALS):
        list(read_manuals(cache))  # downloads them
    for package in MANUALS:
        paths = [path for path in (cache / package).rglob("*.html") if not path.is_symlink()]
        names = [str(path.relative_to(cache)) for path in paths if path.stat().st_size in PAGE_BYTES]
        names.sort(key=shuffled)
        with_tex = [name for name in names[num_pages:] if b'class="math' in (cache / name).read_bytes()]
        for name in names[:num_pages] + with_tex[: 3 * num_pages]:
            url = f"https://manuals.example/{name}"
            yield Page(url=url, html=(cache / name).read_bytes(), seconds=0, source=package)


def write_crawl(data: Path, manuals: Path, num_pages: int, folder: Path) -> list[Path]:
    """Return the WARC files of articles, of pages of other types and of manuals."""
    if not folder.exists():
        rows = read_rows(data / "page_types/pages.jsonl.xz")
        pages = [
            Page(url=row["url"], html=row["html_latin1"].encode("latin-1"), seconds=0, source="WCXB")
            for row in rows
        ]
        pages += manual_pages(manuals, num_pages) if num_pages else []
        folder.mkdir()
        pack(pages, folder, num_files=2, about="WCXB and Debian's manuals")
    return sorted((data / "crawl-data").rglob("*.warc.gz")) + sorted(folder.glob("*.warc.gz"))


def read_heldout(path: Path) -> list[str]:
    """Passages from the middle of English texts, since source files begin with a licence."""
    rows = [row for row in read_rows(path) if "package" in row or row.get("lang", "en") == "en"]
    texts = [row.get("text") or f"{row['problem']}\n{row['solution']}" for row in rows]
    chosen = sorted(texts, key=shuffled)[:HELDOUT_DOCUMENTS]
    return [text[max(0, len(text) - HELDOUT_CHARACTERS) // 2 :][:HELDOUT_CHARACTERS] for text in chosen]
