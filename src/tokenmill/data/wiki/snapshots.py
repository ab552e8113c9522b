"""Read the pages of Wikimedia Enterprise's HTML dumps ("snapshots"), for the wiki reader.

A snapshot is JSON Lines, either alone or in a tar archive, which is streamed. The format is described at
enterprise.wikimedia.com/docs/data-dictionary. A field with an empty value, such as namespace 0, may be
absent. The field ``redirects`` lists the pages that lead to an article, and does not mean that the article is
a redirect.
"""

import functools
import io
import itertools
import re
import tarfile
from array import array
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, BinaryIO

import numpy as np

from tokenmill.data.formats.account import Account
from tokenmill.data.formats.containers import BLOCK_BYTES, Blocks, decompress_blocks, read_whole
from tokenmill.data.formats.jsonl import parse_lines, records_of
from tokenmill.data.formats.lines import StoredText, read_line_batches
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.wiki.pages import WikiPage
from tokenmill.data.wiki.site import WikiSite

_TAR_HEAD = re.compile(rb".{257}ustar[\0 ][0 ]", re.DOTALL)
_JSON_HEAD = re.compile(rb"[\s\0\xef\xbb\xbf\xfe\xff]*[\[{]")
_REVISION = re.compile("[0-9]{1,18}")
_REDIRECT = re.compile(r"""<link [^<>]{0,200}rel=["']mw:PageProp/redirect""")


def open_snapshot(file: BinaryIO, source: ReadContext) -> Iterator[tuple[WikiPage, WikiSite]] | None:
    """Return an iterator over the pages that start in a piece, each with its wiki.

    Returns None if the file is neither JSON nor a tar archive.
    """
    # Probe with a throwaway account. Any damage is counted when the file is really read.
    head = read_whole(file, replace(source, account=Account()), tarfile.BLOCKSIZE)
    file.seek(0)
    if _TAR_HEAD.match(head):
        return _build_pages(_read_newest_revisions(file, source), source)
    return _build_pages(records_of(file, source), source) if _JSON_HEAD.match(head) else None


def _read_newest_revisions(file: BinaryIO, source: ReadContext) -> Iterator[tuple[int, Any]]:
    """Yield an archive's records with their numbers, except the older revisions of a page.

    Those may come before the newest one, so the archive is read twice. A sample is read only once.
    """
    if not source.is_first:
        return
    outdated: set[int] = set()
    if not source.config.max_piece_records:
        outdated = _find_outdated(_read_archive(file, replace(source, account=Account())))
        file.seek(0)
    # Number the records, because byte offsets in the largest archives would not fit into a position.
    for number, record in enumerate(_read_archive(file, source)):
        if number in outdated:
            source.account.skip("wiki_older_revision")
        else:
            yield number, record


def _find_outdated(records: Iterable[Any]) -> set[int]:
    """Return the numbers of the records for whose page there is a later revision."""
    # Arrays take a tenth of the memory of a dict, which matters for millions of pages.
    numbers = array("q")
    pages = array("q")
    revisions = array("q")
    for number, record in enumerate(records):
        page = _read_field(record, "identifier")
        revision = _read_field(record, "version", "identifier")
        if page and _REVISION.fullmatch(revision):
            numbers.append(number)
            pages.append(hash((_read_field(record, "is_part_of", "identifier"), page)))
            revisions.append(int(revision))
    order = np.lexsort((np.asarray(revisions), np.asarray(pages)))
    sorted_pages = np.asarray(pages)[order]
    has_successor = sorted_pages[:-1] == sorted_pages[1:]
    return set(np.asarray(numbers)[order[:-1][has_successor]].tolist())


class _BlockFile(io.RawIOBase):
    """A file object over decompressed blocks. It ends at the first gap, where tar loses its headers."""

    def __init__(self, blocks: Blocks) -> None:
        self._blocks = itertools.takewhile(lambda block: block is not None, blocks)
        self._rest = io.BytesIO()
        self.has_ended = False

    def read(self, size: int = -1) -> bytes:
        if data := self._rest.read(size):
            return data
        block = next(self._blocks, None) or b""
        self.has_ended = not block
        self._rest = io.BytesIO(block)
        return self._rest.read(size)


def _read_archive(file: BinaryIO, source: ReadContext) -> Iterator[Any]:
    """Yield the JSON records of all members of a tar archive, and report the archive if it is damaged."""
    stream = _BlockFile(decompress_blocks(file, source) or iter(lambda: file.read(BLOCK_BYTES), b""))
    num_cut_off = source.account.broken.get("cut_off", 0)
    try:
        with tarfile.open(fileobj=stream, mode="r|", bufsize=tarfile.BLOCKSIZE) as archive:  # no read-ahead
            for member in archive:
                yield from _read_member(archive, member, file, source)
        # tarfile treats a missing or damaged header as the end. Reading on also verifies gzip's checksum.
        if stream.has_ended or any(rest.strip(b"\0") for rest in iter(stream.read, b"")):
            raise tarfile.ReadError("a header is missing or damaged")
    except tarfile.TarError as error:
        # Report the damage only if no truncation was reported while the archive was read.
        if source.account.broken.get("cut_off", 0) == num_cut_off:
            source.fault("cut_off", f"byte {file.tell()}", f"the archive cannot be read further: {error}")


def _read_member(
    archive: tarfile.TarFile, member: tarfile.TarInfo, file: BinaryIO, source: ReadContext
) -> Iterator[Any]:
    """Yield the JSON records of one member of a tar archive.

    A file that is not JSON is counted and skipped.
    """
    name = member.name.rpartition("/")[2].lower()
    is_json = member.isfile() and name.endswith((".ndjson", ".jsonl", ".json")) and not name.startswith("._")
    content = archive.extractfile(member) if is_json else None
    if content:
        text = StoredText(head=b"", whole=iter(functools.partial(content.read, BLOCK_BYTES), b""))
        for batch in parse_lines(read_line_batches(text, file, source), source):
            yield from batch.values
    elif not member.isdir():
        source.account.pass_over("wiki_other_file", f"{source.piece.url} at {member.name!r}", "(no .ndjson)")


def _build_pages(
    records: Iterator[tuple[int, Any]], source: ReadContext
) -> Iterator[tuple[WikiPage, WikiSite]]:
    """Convert (position, record) pairs to pages with their wikis.

    Deleted and incomplete records are counted.
    """
    for position, record in records:
        read_field = functools.partial(_read_field, record)
        html = read_field("article_body", "html")
        if read_field("event", "type") == "delete" or read_field("visibility", "text") == "False":
            source.account.skip("wiki_deleted")
        elif not (html and read_field("name")):
            detail = "expected name and article_body.html, as in a snapshot of Wikimedia Enterprise"
            source.fault("wiki_no_html", f"record {read_field('name')[:200] or position!r}", detail)
        else:
            page = WikiPage(
                position=position, url=read_field("url"), licence=_read_licence(record), is_html=True
            )
            namespace = read_field("namespace", "identifier") or "0"
            page.fields = {"title": read_field("name"), "id": read_field("identifier"), "ns": namespace}
            if _REDIRECT.search(html):
                page.fields["redirect"] = ""
            page.revision = {
                "id": read_field("version", "identifier"),
                "timestamp": read_field("date_modified"),
            }
            page.revision["text"] = html
            page.is_too_large = len(html.encode()) > source.config.max_page_bytes
            language = read_field("in_language", "identifier")
            site = WikiSite(
                name=read_field("is_part_of", "identifier"), language=language, main_page=page.url
            )
            yield page, site


def _read_field(value: Any, *keys: str) -> str:
    """Return the nested string or integer under ``keys`` as a string, or "" if there is none."""
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return str(value) if isinstance(value, str | int) else ""


def _read_licence(record: dict[str, Any]) -> dict[str, Any]:
    """Return the licence metadata of a record, which is empty if the record names no licence."""
    stated = record.get("license")
    licences = stated if isinstance(stated, list) else [stated]
    names = [name for licence in licences if (name := _read_field(licence, "identifier"))]
    urls = [url for licence in licences if (url := _read_field(licence, "url"))]
    return {"licence": " AND ".join(names), "licence_urls": urls} if names else {}
