"""Write ``sample://pages``: real web pages as WARC files.

The pages are the documentation that some Python projects include in their wheels (see ``archives``).
"""

import tarfile
import zipfile
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath

from tokenmill.recipes.sample_data.archives import PageSource, download_for_sample, load_sources
from tokenmill.recipes.sample_data.warc import Page, pack

NUM_FILES = 4
"""WARC files to write."""
MAX_PAGE_BYTES = 600_000
"""The maximum size of a page. Larger pages are generated API references without prose."""
NO_PROSE = {"genindex.html", "py-modindex.html", "search.html", "_modules", "_static", "_theme"}
"""Pages and folders of pages that hold no prose."""
HTML_SUFFIXES = (".html", ".htm", ".xhtml")
"""Endings of page files."""


def write_sample(folder: Path) -> None:
    """Write the files of ``sample://pages``."""
    sources = load_sources().sample
    downloads = download_for_sample(sources, folder, f"the documentation of {len(sources)} Python projects")
    write_pages(sources, downloads, folder)


def write_pages(
    sources: Sequence[PageSource],
    downloads: Path,
    folder: Path,
    report: Callable[[str], None] = lambda _: None,
    render: Callable[[list[bytes]], list[bytes]] = list,
) -> None:
    """Pack the pages of some archives as WARC files, in order.

    Args:
        sources: the archives.
        downloads: the folder that holds them.
        folder: an existing folder for the files.
        report: gets lines of progress.
        render: turns documents in reStructuredText into HTML, if the archives have any.
    """
    # Read all pages first, so that the reStructuredText documents can be rendered in one call.
    members: list[tuple[PageSource, str, int, bytes]] = []
    for source in sources:
        report(f"read: {len(members):,} pages, now {source.package} {source.version}")
        members += [(source, *member) for member in _members(source, downloads)]
    rst_documents = [data for source, _, _, data in members if source.suffix == ".txt"]
    rendered = iter(render(rst_documents) if rst_documents else ())

    pages = []
    for source, url_path, modified_at, data in members:
        html = next(rendered) if source.suffix == ".txt" else data
        if len(html) <= MAX_PAGE_BYTES:
            pages.append(Page(url=source.url + url_path, html=html, seconds=modified_at, source=source.file))
    report(f"pack: {len(pages):,} pages as WARC")
    about = "Documentation of " + ", ".join(f"{source.package} {source.version}" for source in sources)
    pack(pages, folder, num_files=NUM_FILES, about=about)


def _members(source: PageSource, downloads: Path) -> Iterator[tuple[str, int, bytes]]:
    """Yield the published path, Unix time and content of each page in an archive, sorted by name."""
    path = downloads / source.file
    members = _wheel_members(path) if source.is_wheel else _tar_members(path)
    for name, seconds, data in sorted(members, key=lambda member: member[0]):
        member_path = PurePosixPath(name)
        if not member_path.is_relative_to(source.folder) or member_path.suffix != source.suffix:
            continue
        page = member_path.relative_to(source.folder)
        if NO_PROSE.intersection(page.parts) or not data.strip():
            continue
        if any(page.match(pattern) for pattern in source.stubs):
            continue
        url_path = f"{page.with_suffix('')}/" if source.suffix == ".txt" else str(page)
        yield url_path, seconds, data


def _wheel_members(path: Path) -> Iterator[tuple[str, int, bytes]]:
    """Yield the path, Unix time and content of each HTML file in a wheel."""
    with zipfile.ZipFile(path) as archive:
        for member in archive.infolist():
            if member.filename.endswith(HTML_SUFFIXES):
                seconds = int(datetime(*member.date_time, tzinfo=UTC).timestamp())
                yield member.filename, seconds, archive.read(member)


def _tar_members(path: Path) -> Iterator[tuple[str, int, bytes]]:
    """Yield the path without the top folder, Unix time and content of a tar's HTML and text files."""
    with tarfile.open(path) as archive:
        for member in archive:
            if member.isfile() and member.name.endswith((*HTML_SUFFIXES, ".txt")):
                file = archive.extractfile(member)
                yield member.name.partition("/")[2], int(member.mtime), file.read() if file else b""
