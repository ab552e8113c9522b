"""Lists the files of a Common Crawl dump, or of any paths file.

A *paths file* (``.paths`` or ``.paths.gz``) is a text file with one path or URL on each line. Common Crawl
publishes one for each dump and kind of file, so ``listing.locations`` resolves a dump in two steps:

    commoncrawl://CC-MAIN-2024-10 ──> MIRROR/crawl-data/CC-MAIN-2024-10/warc.paths.gz ──> MIRROR/LINE, …

The mirror is an fsspec setting, like the settings for S3. Source: commoncrawl.org/get-started.
"""

import contextlib
import gzip
import re
import zlib
from urllib.parse import quote

from tokenmill import storage
from tokenmill.config import values
from tokenmill.errors import FormatError, InputError, StorageError
from tokenmill.storage import paths

SCHEME = "commoncrawl://"
_MIRROR = "https://data.commoncrawl.org"
_CRAWL_FOLDER = "crawl-data"
_KINDS = ("warc", "wet", "wat", "robotstxt", "non200responses")
_DUMP = re.compile(r"CC-MAIN-(\d{4})-(\d\d)\b")
_WEEKS = {
    2013: "20 48",
    2014: "10 15 23 35 41 42 49 52",
    2015: "06 11 14 18 22 27 32 35 40 48",
    2016: "07 18 22 26 30 36 40 44 50",
    2017: "04 09 13 17 22 26 30 34 39 43 47 51",
    2018: "05 09 13 17 22 26 30 34 39 43 47 51",
    2019: "04 09 13 18 22 26 30 35 39 43 47 51",
    2020: "05 10 16 24 29 34 40 45 50",
    2021: "04 10 17 21 25 31 39 43 49",
    2022: "05 21 27 33 40 49",
    2023: "06 14 23 40 50",
    2024: "10 18 22 26 30 33 38 42 46 51",
    2025: "05 08 13 18 21 26",
}
"""The week numbers of the known dumps, by year.

They are used only to suggest a dump's name, when a mirror does not list its dumps.
"""


def is_paths_file(url: str) -> bool:
    """Return whether a URL is a single paths file, judging by its name."""
    return paths.plain_url(url).endswith((".paths", ".paths.gz")) and "*" not in url


def is_on_public_server(url: str) -> bool:
    """Return whether a URL is on Common Crawl's own web server, and not on a mirror or on S3."""
    # The third field of scheme://host/path is the host.
    return storage.is_web(url) and url.split("/")[2] == _MIRROR.split("/")[2]


def dump_paths_url(name: str) -> str:
    """Return the URL of the paths file for ``commoncrawl://DUMP`` or ``commoncrawl://DUMP/wet``.

    Raises:
        ConfigError: there is no such kind of file.
        InputError: the mirror has no such dump.
    """
    dump, _, kind = name.removeprefix(SCHEME).strip("/").partition("/")
    if kind and kind not in _KINDS:
        raise values.unknown("kind of file", kind, _KINDS, name)
    mirror = _mirror()
    url = _join_quoted(mirror, f"{_CRAWL_FOLDER}/{dump}/{kind or 'warc'}.paths.gz")
    if storage.exists(url):
        return url
    similar_names = " or ".join(
        SCHEME + other for other in _nearest_dumps(dump, _list_dumps(mirror) - {dump})
    )
    suggestion = f"did you mean {similar_names}? " if similar_names else ""
    raise InputError(
        f"unknown dump {dump!r}",
        where=name,
        expected=url,
        got="no such file",
        fix=f"{suggestion}to use another mirror, set FSSPEC_COMMONCRAWL_MIRROR",
    )


def on_set_mirror(url: str) -> str:
    """Return the URL of a dump's file on the user's mirror, or ``url`` itself if no mirror is set."""
    _, separator, path = url.rpartition(f"/{_CRAWL_FOLDER}/")
    configured_mirror = storage.setting("commoncrawl", "mirror")
    return _join_quoted(_mirror(), f"{_CRAWL_FOLDER}/{path}") if separator and configured_mirror else url


def listed_urls(url: str) -> list[str]:
    """Read a paths file, and return the sorted URLs of the files that it lists, without duplicates.

    Raises:
        InputError: the paths file is missing or lists no files, or it is remote and lists local files.
        FormatError: the paths file is damaged, or is not text.
    """
    lines = [line for line in map(str.strip, _read_text(url).splitlines()) if line and line[0] != "#"]
    if not lines:
        raise InputError("a paths file lists no files", where=url, expected="a path or a URL on each line")
    relative_lines = {line for line in lines if "://" not in line and not line.startswith("/")}
    base = _find_base_folder(url, min(relative_lines)) if relative_lines else ""
    urls = {_join_quoted(base, line.removeprefix("./")) if line in relative_lines else line for line in lines}
    local_url = "" if storage.is_local(url) else next(filter(storage.is_local, urls), "")
    if local_url:
        raise InputError(
            "a remote paths file names a local file",
            where=url,
            expected="URLs, or relative paths",
            got=local_url,
            fix="if that is intended, copy the paths file to a local folder and use the copy as the input",
        )
    return sorted({file_url.removeprefix("file://") for file_url in urls})


def _read_text(url: str) -> str:
    """Read the text of a paths file, decompressing it if it starts with gzip's magic bytes."""
    data = storage.read_bytes(url)
    try:
        data = gzip.decompress(data) if data.startswith(b"\x1f\x8b") else data
        return storage.decode_text(data)
    except (OSError, EOFError, zlib.error, UnicodeDecodeError) as error:
        raise FormatError(
            "a paths file cannot be read",
            where=url,
            expected="lines of UTF-8, plain or compressed with gzip",
            got=str(error),
            fix="download or create the paths file again",
        ) from error


def _find_base_folder(url: str, line: str) -> str:
    """Return the folder that the relative lines of a paths file start from, judging by one line.

    Normally this is the paths file's own folder. But if the line starts with the name of a folder in the
    paths file's URL, as Common Crawl's lines do, it is that folder's parent. A Common Crawl paths file that
    was downloaded on its own refers to the mirror.
    """
    url_without_query = url.partition("?")[0] if storage.is_web(url) else url
    folder = url_without_query.rpartition("/")[0]
    first_component, slash, _ = line.partition("/")
    if not slash or (storage.is_local(url) and storage.exists(storage.join(folder, first_component))):
        return folder
    # Look for the line's first folder in the URL. A match right after "://" would be the host or the bucket.
    parent, separator, _ = f"{folder}/".rpartition(f"/{first_component}/")
    if separator and not parent.endswith(":/"):
        return parent
    if first_component == _CRAWL_FOLDER and storage.is_local(url):
        return _mirror()
    return folder


def _join_quoted(base: str, path: str) -> str:
    """Join a base and a relative path, percent-encoding the path if the base is a web URL."""
    return f"{base}/{quote(path, safe='/%=+,:@') if storage.is_web(base) else path}"


def _mirror() -> str:
    return storage.absolute(storage.setting("commoncrawl", "mirror") or _MIRROR)


def _list_dumps(mirror: str) -> set[str]:
    """Return the names of the dumps that a mirror lists, or else the built-in list of known dumps."""
    names: set[str] = set()
    with contextlib.suppress(InputError, StorageError, OSError):  # the unknown dump is the error to report
        if storage.is_web(mirror):
            page = storage.read_bytes(f"{mirror}/{_CRAWL_FOLDER}/index.html").decode(errors="replace")
            names = {match[0] for match in _DUMP.finditer(page)}
        else:
            names = set(storage.list_names(f"{mirror}/{_CRAWL_FOLDER}"))
    return names or {f"CC-MAIN-{year}-{week}" for year, weeks in _WEEKS.items() for week in weeks.split()}


def _nearest_dumps(dump: str, known: set[str]) -> list[str]:
    """Return up to two known dumps that are nearest in time to ``dump``.

    If ``dump`` contains no date, they are the newest.
    """

    def week_of(name: str) -> float:
        match = re.search(r"(\d{4})(?:\D?(\d\d?))?", name)
        if not match:
            return 1e6  # a name without a year sorts after all dates
        year = int(match[1])
        week = int(match[2] or 26)  # a year without a week means mid-year
        return 52.2 * year + week

    dated = sorted(name for name in known if re.search(r"\d{4}", name))
    return sorted(dated, key=lambda name: abs(week_of(name) - week_of(dump)))[:2]
