"""Pages with a known main text, and the scores of extractors on them.

The score of a page is the F1 of its tokens against those of the known text; tokens are words, and characters
of scripts without spaces. A set's score is the mean over its pages. For pages of which only snippets are
known, it is the F1 over all snippets that should and should not be in the text.
"""

import gzip
import hashlib
import json
import lzma
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from lxml import html as lxml_html
from resiliparse.extract.html2text import extract_plain_text
from tools.lib.tasks import piece_of

from tokenmill.data.extraction.agreement import token_f1, tokens_of
from tokenmill.data.readers import read_documents
from tokenmill.data.text.encodings import decode_html

__all__ = [
    "MANUALS_CACHE",
    "OTHER_TYPES",
    "Page",
    "page_scores",
    "read_manuals",
    "read_other_types",
    "read_pages",
    "set_scores",
]

SETS = {
    "article-extraction-benchmark": "benchmark",
    "waddle": "daniel",
    "newspaper": "newspaper",
    "readability": "readability",
    "trafilatura": "snippets",
}
"""Repository that the pages come from -> name of the set."""
OTHER_TYPES = ("forum", "listing", "collection", "product", "service", "documentation")
"""The sets of WCXB (Foley 2026, CC BY 4.0) that are no articles."""
MANUALS_CACHE = ".cache/manuals"
MANUALS = {
    "python3.11-doc": "//*[@role='main']",
    "python-flask-doc": "//*[@role='main']",
    "python-attr-doc": "//*[@role='main']",
    "python-sklearn-doc": "//*[@role='main']",
    "mkdocs-doc": "//*[@role='main']",
    "libcommons-lang3-java-doc": "//main",
    "python-django-doc": "//*[@id='yui-main']",
    "apache2-doc": "//*[@id='page-content']",
    "cppreference-doc-en-html": "//*[@id='cpp-content-base']",
    "doxygen-doc": "//div[@class='contents']",
    "libreoffice-help-en-us": "//*[@id='DisplayArea']",
    "nodejs-doc": "//*[@id='apicontent']",
    "debian-handbook": "//body",
    "debian-reference-ja": "//body",
    "git-doc": "//body",
    "maxima-doc": "//body",
    "postgresql-doc-15": "//body",
    "sqlite3-doc": "//body",
}
"""Debian package -> XPath of the element that holds a page's text."""
_NOT_TEXT = (
    "script, style, noscript, svg, nav, footer, #footer, #banner, #title, #quickview, #siteSub, .toplang,"
    " .toc, .docnav, .navheader, .navfooter, div.header, .nosearch, .headerlink, .toctree-wrapper,"
    " .t-navbar, .printfooter, .editsection, .sub-nav, a.mark, .lineno"
)
_PAGES_PER_MANUAL, _MANUAL_BYTES, _MAX_LINK_SHARE = 16, range(4_000, 150_000), 0.3


@dataclass(frozen=True, kw_only=True)
class Page:
    """A page and what is known of its text."""

    id: str
    html: str
    site: str
    group: str
    language: str = ""
    gold: str = ""
    """The whole text; empty if only snippets are known."""
    wanted: Sequence[str] = ()
    unwanted: Sequence[str] = ()


def read_pages(data: Path) -> Iterator[Page]:
    """Pages of the crawl for which there is a gold text or snippets."""
    if not (data / "extraction_gold.jsonl.gz").exists():
        sys.exit(f"--data: {data} holds no extraction_gold.jsonl.gz; run tools/make_test_data")
    with gzip.open(data / "extraction_gold.jsonl.gz", "rt", encoding="utf-8") as file:
        known = {value["record_id"].strip("<>"): value for value in map(json.loads, file)}
    for index, path in enumerate(sorted((data / "crawl-data").glob("**/*.warc.gz"))):
        for document in read_documents([piece_of(path, index)]):
            fact = known.get(document.id.strip("<>"))
            if fact is None or not fact["gold_usable"]:
                continue
            yield Page(
                id=document.id,
                html=document.text,
                site=fact["domain"] or fact["name"],
                group=SETS[fact["source"].split("/")[1].split(":")[0]],
                language=fact["lang"] or "",
                gold=fact["gold_text"] or "",
                wanted=fact["must_have"] or (),
                unwanted=fact["must_not_have"] or (),
            )


def read_other_types(data: Path) -> Iterator[Page]:
    """Threads, listings and other pages that are no articles; each type is a set."""
    with lzma.open(data / "page_types/pages.jsonl.xz") as file:
        for row in map(json.loads, file):
            html = decode_html(row["html_latin1"].encode("latin-1"), None)[0]
            yield Page(id=row["id"], html=html, site=row["site"], group=row["type"], gold=row["gold"])


def read_manuals(cache: Path) -> Iterator[Page]:
    """Pages of software manuals, which ``apt-get download`` fetches once; their markup shows their text."""
    for package, main in MANUALS.items():
        folder = cache / package
        if not folder.exists():
            cache.mkdir(parents=True, exist_ok=True)
            subprocess.run(["apt-get", "download", "-qq", package], cwd=cache, check=True)
            subprocess.run(["dpkg", "-x", max(cache.glob(f"{package}_*.deb")), folder], check=True)
        names = [str(path.relative_to(cache)) for path in folder.rglob("*.html") if not path.is_symlink()]
        names.sort(key=lambda name: hashlib.sha256(name.encode()).digest())
        files = ((name, (cache / name).read_bytes()) for name in names)
        golds = (
            (name, data, _text_of_manual(data, main)) for name, data in files if len(data) in _MANUAL_BYTES
        )
        for name, data, gold in islice((item for item in golds if item[2]), _PAGES_PER_MANUAL):
            yield Page(id=name, html=data.decode(errors="replace"), site=package, group="manuals", gold=gold)


def _text_of_manual(data: bytes, main: str) -> str:
    """Text of the main element; empty for an index of links."""
    found = lxml_html.fromstring(data, parser=lxml_html.HTMLParser(encoding="utf-8")).xpath(main)
    if not found:
        return ""
    html = lxml_html.tostring(found[0], encoding="unicode", with_tail=False)
    options = {"alt_texts": False, "list_bullets": False, "noscript": False}
    text: str = extract_plain_text(html, skip_elements=_NOT_TEXT.split(", "), **options)
    no_links = extract_plain_text(html, skip_elements=[*_NOT_TEXT.split(", "), "a[href]"], **options)
    size, without = len("".join(text.split())), len("".join(no_links.split()))
    return text if size > 300 and without > (1 - _MAX_LINK_SHARE) * size else ""


def page_scores(texts: Mapping[str, str], pages: Sequence[Page]) -> dict[str, list[float]]:
    """F1 of each page with a whole text, by set, and by language for the set that has several."""
    results: dict[str, list[float]] = defaultdict(list)
    for page in (page for page in pages if page.gold):
        score = token_f1(tokens_of(texts.get(page.id, "")), tokens_of(page.gold))
        results[page.group].append(score)
        if page.group == "daniel":
            results[f"daniel {page.language}"].append(score)
            results["daniel, not English"] += [score] if page.language != "en" else []
    return {name: values for name, values in sorted(results.items()) if values}


def set_scores(texts: Mapping[str, str], pages: Sequence[Page]) -> dict[str, tuple[float, int]]:
    """Score and number of pages by set, for the texts by page id."""
    means = {
        name: (sum(values) / len(values), len(values)) for name, values in page_scores(texts, pages).items()
    }
    counts: Counter[str] = Counter()
    for page in (page for page in pages if not page.gold):
        text = " ".join(texts.get(page.id, "").split())
        counts.update(
            pages=1,
            wanted=len(page.wanted),
            found=sum(" ".join(snippet.split()) in text for snippet in page.wanted),
            false=sum(" ".join(snippet.split()) in text for snippet in page.unwanted),
        )
    if counts["pages"]:
        f1 = 2 * counts["found"] / max(counts["found"] + counts["wanted"] + counts["false"], 1)
        means["snippets"] = (f1, counts["pages"])
    return means
