"""Parsers of pages, archives, records and robots.txt files."""

import gzip
import json
import tarfile
from pathlib import Path

from tools.lib.fuzzing.generators import PROSE, Target, repeat, split_fragments

from tokenmill.data.document import to_line
from tokenmill.data.extraction.fast.text import main_text
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.terms_of_use import robots_txt
from tokenmill.data.terms_of_use.signals import read_signals
from tokenmill.data.text.encodings import decode_html
from tokenmill.data.text.html_detection import is_html
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.listing.file_formats import Format

PAGE = f"""<!DOCTYPE html><html lang="en"><head><meta charset="latin-1"><title>Café</title>
<meta name="robots" content="noai"><style>p {{}}</style><script>a < b</script></head><body>
<nav class="menu"><a rel="license" href="https://creativecommons.org/licenses/by/4.0/">CC</a></nav>
<article><h1>The harvest</h1><p>{PROSE * 3}&amp; <b>so</b> <code>on</code><sup>2</sup></p><!-- a note -->
<ol start="3"><li>{PROSE}<ul><li>One</ul></ol><pre><code class="language-c">  int a;\n</code></pre>
<table><tr><th colspan="2">Sacks<tr><td rowspan="2">1<td>2</table><blockquote>{PROSE}</blockquote>
<p>{PROSE}<math><mfrac><mi>a</mi><mn>2</mn></mfrac></math><img class="tex" alt="x^2"></article></body>"""
_TAG_NAMES = (
    "a b p div span br h1 li ol ul dl dd pre code table tr td th caption script style textarea title svg "
    "math mrow mi mfrac msup mtable annotation sup blockquote select template noscript article nav body img"
)
_MARKUP = (
    *(form % name for name in _TAG_NAMES.encode().split() for form in (b"<%s>", b"<%s>x", b"</%s>", b"<%s ")),
    *split_fragments(
        "<¦>¦</¦/>¦<!--¦-->¦<![CDATA[¦<?xml ¦&¦&#¦&#x110000;"
        '¦&amp;¦ class="¦ hidden¦ charset=¦ rel=license¦`¦$¦|'
        '¦<td colspan=999 rowspan=999>¦<ol start=-9 reversed>¦<script type="math/tex">¦<meta charset=¦\x1b$'
        f'¦<meta name=robots content=noai>¦<a rel=license href="//[">¦<p>{PROSE}'
    ),
)
_HTTP_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/html; charset=utf-8\r\n"
_SMALL_PAGE = b"<html><p>The harvest</p>"
_HTTP = split_fragments(
    "\r\n\r\n¦\r\n ¦A: b\r\n¦Content-Encoding: gzip\r\n"
    "¦Content-Encoding: br\r\n¦Content-Encoding: deflate\r\n"
    "¦Transfer-Encoding: chunked\r\n¦\nX-Robots-Tag: ¦\nLink: <"
    "¦>; rel=license¦<¦>¦charset=¦1\r\na\r\n¦gzip,¦noai"
)


def html(folder: Path) -> Target:
    """The extractor ``fast`` gives a text for any page, and that can be written."""
    opening = f"<article><p>{PROSE * 3}".encode()
    units = {"nesting": b"<div><b>a", "cells": b"<table><td>a", "lists": b"<ul><li>a", "comments": b"<!--"}
    return Target(
        parse=lambda data: main_text(data.decode(errors="replace")).encode(),
        examples=[PAGE.encode()],
        fragments=_MARKUP,
        shapes={name: repeat(opening, unit) for name, unit in units.items()},
    )


def encodings(folder: Path) -> Target:
    """Any bytes give a text without NUL, and opt-outs that can be written."""

    def parse(data: bytes) -> None:
        text, encoding = decode_html(data, "iso-8859-1")
        assert b"\0" not in text.encode()
        is_html(text)
        json.dumps(read_signals(data, encoding, url="https://example.org/"), ensure_ascii=False).encode()

    russian = PAGE.replace("é", "").replace("growers", "жители долины").encode("cp1251")
    return Target(
        parse=parse,
        examples=[russian, *(PAGE.encode(name) for name in ("utf-8", "latin-1", "utf-16"))],
        fragments=_MARKUP,
        shapes={
            "unclosed_scripts": repeat(b"<p>caf\xe9", b'<script src="a.js"/>'),
            "unclosed_styles": repeat(b"<p>caf\xe9", b"<STYLE></script>"),
        },
    )


def read_and_write(path: Path, data: bytes, file_format: Format = "auto") -> list[bytes]:
    """Return the lines that are written for the documents of a file; all must be counted and writable."""
    path.write_bytes(data)
    piece = Piece(url=str(path), name=path.name, file_index=0, start=0, end=len(data), num_bytes=len(data))
    account = Account()
    config = ReaderConfig(format=file_format, missing_column="count")
    documents = list(read_documents([piece], config, account))
    assert account.documents == len(documents)
    try:
        return list(map(to_line, documents))
    except FormatError as error:
        raise AssertionError(f"a document was read that cannot be written: {error.got}") from error


def _record(message: bytes) -> bytes:
    head = b"WARC/1.1\r\nWARC-Type: response\r\nWARC-Target-URI: http://example.org/\r\nContent-Length: %d"
    return head % len(message) + b"\r\n\r\n" + message + b"\r\n\r\n"


_RECORD = _record(_HTTP_HEAD + b"\r\n" + _SMALL_PAGE)


def warc(folder: Path) -> Target:
    """Damage to an archive is counted, and never raised."""
    member = gzip.compress(_RECORD, mtime=0)
    return Target(
        parse=lambda data: read_and_write(folder / "a.warc", data),
        examples=[_RECORD * 3, member * 3],
        fragments=(*_HTTP, _RECORD, member, member[:10], b"\nWARC/1.0\r\n", b"Content-Length: 99999\r\n"),
        shapes={
            "records": repeat(b"", _RECORD),
            "members": repeat(b"", member),
            "cut_heads": repeat(b"", _RECORD[:31]),
        },
    )


def http(folder: Path) -> Target:
    """No HTTP message costs the record after it."""

    def parse(data: bytes) -> None:
        last = json.loads(read_and_write(folder / "a.warc", _record(data) + _RECORD)[-1])
        assert last["metadata"]["offset"] > 0
        assert last["text"] == _SMALL_PAGE.decode()

    rests = (
        b'X-Robots-Tag: gptbot: noai\r\nLink: <http://example.org/l>; rel="license"\r\n\r\n' + _SMALL_PAGE,
        b"Content-Encoding: gzip\r\n\r\n" + gzip.compress(_SMALL_PAGE, mtime=0),
        b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(_SMALL_PAGE), _SMALL_PAGE),
    )
    return Target(
        parse=parse,
        examples=[_HTTP_HEAD + rest for rest in rests],
        fragments=_HTTP,
        shapes={"repeated_header": repeat(_HTTP_HEAD, b"A: %s\r\n" % (b"b" * 30), b"\r\n" + _SMALL_PAGE)},
    )


def jsonl(folder: Path) -> Target:
    """Every document that is read from JSON can be written."""
    record = {"id": 1, "text": "The harvest", "score": 0.5, "metadata": {"tags": ["a", 2]}}
    return Target(
        parse=lambda data: read_and_write(folder / "a.jsonl", data),
        examples=[json.dumps(record).encode() + b"\n", json.dumps([record] * 2, indent=1).encode()],
        fragments=split_fragments('{¦}¦[¦]¦[1,],¦{"text":"a"}¦{"text":"a",}¦"a":¦NaN¦\\ud800¦1e999¦\\u¦null'),
        may_refuse=True,
        is_json=True,
        shapes={
            "nesting": lambda size: b'{"text":"a","b":%s%s}' % (b"[" * size, b"]" * size),
            "trailing_commas": repeat(b'{"text":"a","b":[', b"[1,],", b"]}"),
            "blank_lines": repeat(b'[{"text" 1', b"\n", b"]"),
        },
    )


def csv(folder: Path) -> Target:
    """Every document that is read from CSV can be written."""
    table = 'id,text,score,metadata\n1,"The ""first""\nharvest",0.5,"{""a"": [1]}"\n2,Café,n/a,\n'
    return Target(
        parse=lambda data: read_and_write(folder / "a.csv", data),
        examples=[table.encode(), table.replace(",", ";").encode("utf-16")],
        fragments=split_fragments('""¦,"¦",¦sep=;\n¦text¦1e+999¦3,a,1,\n¦[¦#'),
        may_refuse=True,
        shapes={"open_quote": repeat(b'text\n"', b"a\n")},
    )


def _article(page: str = "<p>The harvest") -> bytes:
    record = {
        "name": "Harvest",
        "identifier": 1,
        "url": "https://en.wikipedia.org/wiki/Harvest",
        "date_modified": "2024-01-02T03:04:05Z",
        "namespace": {"identifier": 0},
        "version": {"identifier": 7},
        "article_body": {"html": page},
    }
    return json.dumps(record).encode() + b"\n"


def wiki_html(folder: Path) -> Target:
    """No HTML of a Wikipedia article costs the article after it."""

    def parse(data: bytes) -> None:
        lines = _article(data.decode(errors="replace")) + _article()
        last = read_and_write(folder / "a.ndjson", lines, "mediawiki")[-1]
        assert json.loads(last)["text"] == "Harvest\nThe harvest"

    units = {
        "links": b"<a>a</a> b",
        "footnotes": b"<sup class=reference>1</sup> a",
        "sections": b"<h2>Notes</h2><p>a",
    }
    return Target(
        parse=parse,
        examples=[PAGE.encode()],
        fragments=(*_MARKUP, *units.values(), b"<table class=infobox>"),
        shapes={name: repeat(b"<p>", unit) for name, unit in units.items()},
    )


def wiki_snapshot(folder: Path) -> Target:
    """Every article of an HTML dump can be written, whatever its fields hold."""
    licence = b'{"license": [{"identifier": "CC-BY-2.5", "url": "https://example.org/"}], '
    return Target(
        parse=lambda data: read_and_write(folder / "a.ndjson", data, "mediawiki"),
        examples=[_article(), licence + _article()[1:]],
        fragments=(_article(), *split_fragments("{¦}¦[¦]¦\\ud800¦\\u0000¦null")),
        may_refuse=True,
        is_json=True,
        shapes={"articles": repeat(b"", _article())},
    )


def wiki_archive(folder: Path) -> Target:
    """Damage to the archive of an HTML dump is counted, or the file is refused."""
    header = tarfile.TarInfo("enwiki_0.ndjson")
    header.size = tarfile.BLOCKSIZE
    member = header.tobuf() + _article().rjust(header.size)
    end = bytes(2 * tarfile.BLOCKSIZE)
    return Target(
        parse=lambda data: read_and_write(folder / "a.tar.gz", data, "mediawiki"),
        examples=[member * 2 + end, gzip.compress(member * 2 + end, mtime=0)],
        fragments=(member, header.tobuf(), end),
        may_refuse=True,
        shapes={"members": repeat(b"", member, end)},
    )


def robots(folder: Path) -> Target:
    """Line ends do not change the rules of a robots.txt, and any URL can be matched against them."""

    def parse(data: bytes) -> None:
        groups = robots_txt.parse_robots(data)
        if not data.startswith((b"\xff\xfe", b"\xfe\xff")):
            assert robots_txt.parse_robots(data.replace(b"\n", b"\r")) == groups
        _, path = robots_txt.split_url(data.rpartition(b"Sitemap: ")[2].decode(errors="replace"))
        assert path.isascii()
        assert set(robots_txt.find_disallowed(groups, path[:2000])) <= set(robots_txt.AI_CRAWLERS)

    rules = b"User-agent: GPTBot\nDisallow: /\nAllow: /a*b$ # free\n\nUser-agent: *\nDisallow: /%7e"
    sitemap = b"\nSitemap: https://example.org:443/aaab?c"
    return Target(
        parse=parse,
        examples=[rules + sitemap],
        fragments=split_fragments(
            "\nUser-agent: ¦\nUser-agent: *¦\nDisallow: /¦\nAllow:¦ccbot¦*¦$¦%¦%2f¦#¦[¦@¦?"
        ),
        shapes={"wildcards": repeat(rules + b"\nDisallow: /", b"*a", sitemap)},
    )
