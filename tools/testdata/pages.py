"""Web pages with their main text, from which the extractor learned.

Where a source gives no address or date of a page, one is made up.
"""

import gzip
import json
import re
from collections import Counter
from collections.abc import Iterator
from html import unescape
from pathlib import PurePath
from urllib.parse import urlsplit

from tools.testdata.records import Files, Row, take_sample, to_lines
from tools.testdata.sources import Repository, Sources

_UNKNOWN = dict.fromkeys(["lang", "gold_text", "must_have", "must_not_have"])
_DANIEL_LANGUAGES = {"Chinese": "zh", "English": "en", "Greek": "el", "Polish": "pl", "Russian": "ru"}
_ADDRESS_TAGS = (
    rb"""(?i)<link[^>]+rel=["']?canonical[^>]*""",
    rb"""(?i)<meta[^>]+property=["']og:url[^>]*""",
)


def read_annotated_pages(sources: Sources) -> list[Row]:
    """Return the pages of the crawl in order, each with its ``html`` and its annotations."""
    readers = {
        "rundimeco/waddle": _read_daniel,
        "adbar/trafilatura": _read_trafilatura,
        "scrapinghub/article-extraction-benchmark": _read_article_benchmark,
        "codelucas/newspaper": _read_newspaper,
        "mozilla/readability": _read_readability,
        "postlight/parser": _read_postlight,
    }
    candidates: list[Row] = []
    for name, read in readers.items():
        candidates += [{"source": name} | _UNKNOWN | page for page in read(sources.repository(name))]
    pages = take_sample("crawl", candidates)
    for page in pages:
        page["domain"] = page["name"] if ".invalid/" in page["url"] else _find_domain(page["url"])
        page["gold_usable"] = bool(page["gold_text"] or page["must_have"])
    for page in take_sample("wrong_main_text", pages):
        page["gold_usable"] = False
    return pages


def _read_daniel(repository: Repository) -> Iterator[Row]:
    folder = "corpora/Corpus_daniel_v2.1"
    languages = json.loads(repository.read(f"{folder}/doc_lg.json"))
    references = _read_by_name(repository, f"{folder}/reference/*")
    for name, html in _read_by_name(repository, f"{folder}/html/*").items():
        day, host, key = name.split("_", 2)
        url = f"http://{host}/{key}"
        stated = _find_address(html)
        if stated and stated.isascii() and _find_domain(stated) == _find_domain(url):
            url = stated
        yield {
            "source": "rundimeco/waddle:DANIEL-v2.1",
            "name": name,
            "html": html,
            "url": url,
            "date": f"{day[:4]}-{day[4:6]}-{day[6:]}",
            "lang": _DANIEL_LANGUAGES[languages[name]],
            "gold_text": _join_paragraphs(references[name]),
        }


def _read_trafilatura(repository: Repository) -> Iterator[Row]:
    files = _read_by_name(repository, "tests/cache/*") | _read_by_name(repository, "tests/eval/*")
    for url, known in json.loads(repository.read("tests/evaldata.json")).items():
        if known["file"] in files:
            has_date = re.fullmatch(r"\d{4}-\d\d-\d\d", known.get("date", ""))
            yield {
                "name": known["file"],
                "html": files[known["file"]],
                "url": url,
                "date": known["date"] if has_date else "2020-01-01",
                "must_have": known["with"],
                "must_not_have": known["without"],
            }


def _read_article_benchmark(repository: Repository) -> Iterator[Row]:
    known = json.loads(repository.read("ground-truth.json"))
    for name, data in _read_by_name(repository, "html/*.html.gz").items():
        page = {"name": name, "html": gzip.decompress(data), "url": known[name]["url"], "date": "2019-11-20"}
        yield page | {"lang": "en", "gold_text": known[name]["articleBody"]}


def _read_newspaper(repository: Repository) -> Iterator[Row]:
    texts = _read_by_name(repository, "tests/data/text/*.txt")
    urls = {}
    counts = Counter[str]()
    for url in repository.read("tests/data/fulltext_url_list.txt").decode().split():
        domain = _find_domain(url)
        counts[domain] += 1
        urls[f"{domain}{counts[domain]}"] = url  # the name of its file
    for name, html in _read_by_name(repository, "tests/data/html/*.html").items():
        yield {
            "name": name,
            "html": html,
            "url": _find_address(html) or urls.get(name) or f"http://{name}/{name}.html",
            "date": "2014-12-20",
            "lang": None if name.startswith(("arabic", "chinese", "spanish")) else "en",
            "gold_text": texts[name].decode().strip() if name in texts else None,
        }


def _read_readability(repository: Repository) -> Iterator[Row]:
    expected = _read_by_name(repository, "test/test-pages/*/expected.html")
    metadata = _read_by_name(repository, "test/test-pages/*/expected-metadata.json")
    for name, html in _read_by_name(repository, "test/test-pages/*/source.html").items():
        language = json.loads(metadata[name]).get("lang")
        yield {
            "name": name,
            "html": html,
            "url": _find_address(html) or f"https://readability-tests.invalid/{name}.html",
            "date": "2018-01-01",
            "lang": language and language[:2],
            "gold_text": _join_text_nodes(expected[name]),
        }


def _read_postlight(repository: Repository) -> Iterator[Row]:
    for name, html in _read_by_name(repository, "fixtures/*.html").items():
        url = _find_address(html) or f"https://{name.split('--')[0]}/{name}"
        yield {"name": name, "html": html, "url": url, "date": "2017-01-01"}


def _read_by_name(repository: Repository, pattern: str) -> dict[str, bytes]:
    """Return the files of a pattern, each by the part of its path that the ``*`` matches."""
    prefix, suffix = pattern.split("*")
    files = repository.read_many(repository.find(pattern))
    return {path.removeprefix(prefix).removesuffix(suffix): data for path, data in files.items()}


def _find_address(html: bytes) -> str | None:
    for pattern in _ADDRESS_TAGS:
        tags = b" ".join(re.findall(pattern, html))
        if match := re.search(rb"""(?:href|content)=["']?(https?://[^"'\s]+)""", tags):
            return match[1].decode(errors="replace")
    return None


def _find_domain(url: str) -> str:
    labels = (urlsplit(url).hostname or "").split(".")
    has_long_suffix = len(labels) > 2 and labels[-2] in ("ac", "co", "com", "gov", "net", "org")
    return ".".join(labels[-3:] if has_long_suffix else labels[-2:])


def _join_paragraphs(markup: bytes) -> str:
    lines = re.split(r"</?p>|\n", markup.decode(errors="replace"))
    texts = [unescape(re.sub(r"<[^>]+>", "", line)).strip() for line in lines]
    return "\n".join(filter(None, texts))


def _join_text_nodes(markup: bytes) -> str:
    texts = [unescape(text).strip() for text in re.split(r"<[^<>]+>", markup.decode())]
    return re.sub(r"[ \t\xa0]+", " ", "\n".join(filter(None, texts)))


def make_page_types(sources: Sources) -> Files:
    """Yield the threads, listings and other pages of WCXB that are not articles."""
    repository = sources.repository("Murrough-Foley/web-content-extraction-benchmark")
    paths = take_sample("page_types", repository.find("*/ground-truth/*.json"))
    rows = []
    for path, data in repository.read_many(paths).items():
        known = json.loads(data)
        split = PurePath(path).parts[0]
        number = PurePath(path).stem
        html = gzip.decompress(repository.read(f"{split}/html/{number}.html.gz"))
        row = {
            "id": f"wcxb/{split}/{number}",
            "url": known["url"],
            "site": _find_domain(known["url"]),
            "type": known["_internal"]["page_type"]["primary"],
            "gold": known["ground_truth"]["main_content"],
            "html_latin1": _shorten(html).decode("latin-1"),
        }
        rows.append(row)
    yield "page_types/pages.jsonl.xz", to_lines(rows)


def _shorten(html: bytes) -> bytes:
    """Remove styles, drawings, embedded images and the scripts that an extractor does not read."""

    def empty(match: re.Match[bytes]) -> bytes:
        start, _, content, end = match.groups()
        if b"ld+json" in start or b"math/tex" in start or b"<!--" in content:
            return match[0]
        return start + end

    html = re.sub(rb"(?is)(<(script|style)\b[^>]*>)(.*?)(</\2\s*>)", empty, html)
    html = re.sub(rb' (?:d|srcset|data-srcset)="[^"]{60,}"', b"", html)
    return re.sub(rb"base64,[A-Za-z0-9+/=]{200,}", b"base64,", html)
