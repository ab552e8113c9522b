"""Resolution of user-supplied paths: folders, globs, names with brackets, hidden files, links.

A path that exists is never a glob, whatever its characters, and neither is a leading folder:
``crawl [2024]/*.jsonl`` refers to the folder ``crawl [2024]``.
"""

import glob
import os
import re
from collections.abc import Iterator
from urllib.parse import unquote

from tokenmill.errors import InputError

_DESCRIPTIONS = re.compile(
    r"readme\.md|licen[cs]e(\.(?!csv|tsv|jsonl|ndjson|parquet|arrow|xlsx)\w+)?"
    r"|dataset_infos?\.json|dataset_dict\.json|state\.json|cache-[0-9a-f]+\.arrow"
    r"|_success|.*\.crc|(md5|sha\d+)sums(\.txt)?|.*\.(md5|sha\d+)|thumbs\.db|desktop\.ini"
    r"|.*:zone\.identifier|.*\.paths(\.gz)?"
    # Files that accompany Wikimedia's dumps.
    r"|.*-multistream-index\d*\.txt(-p\d+p\d+)?(\.bz2)?|.*\.(bz2|gz|7z)-rss\.xml|dumpstatus\.json"
    r"|.*wik.*-(\d{8}|latest)-(md5|sha1)sums\.(txt|json)"
)
"""Matches the names of files that accompany a data set but hold no data."""
_WIKI_DUMP = re.compile(r".*\.xml(-p\d+p\d+[\w-]*)?(\.bz2|\.gz|\.zst|\.xz)?")


def plain_url(url: str) -> str:
    """Return a web URL without its query and percent escapes. Other URLs are returned unchanged.

    >>> plain_url("https://example.org/a%20b.jsonl?download=true"), plain_url("data/a%20b?.jsonl")
    ('https://example.org/a b.jsonl', 'data/a%20b?.jsonl')
    """
    return unquote(url.partition("?")[0]) if url.startswith(("https://", "http://")) else url


def is_description(url: str) -> bool:
    """Return whether a file only describes a data set, like a README, checksums or a list of paths."""
    return bool(_DESCRIPTIONS.fullmatch(plain_url(url).lower().rpartition("/")[2]))


def is_wiki_dump(url: str) -> bool:
    """Whether a file is named as a MediaWiki dump, or as a numbered part of one.

    >>> is_wiki_dump("enwiki-latest-pages-articles1.xml-p1p41242.bz2"), is_wiki_dump("a.xml.txt")
    (True, False)
    """
    return bool(_WIKI_DUMP.fullmatch(plain_url(url).lower().rpartition("/")[2]))


def candidate_globs(path: str) -> list[str]:
    """Return the globs that a path can mean: first with literal brackets, then with character classes.

    >>> candidate_globs("a [1]/*"), candidate_globs("a [1]")
    (['a [[]1]/*', 'a [1]/*'], ['a [1]'])
    """
    has_brackets_and_wildcards = "[" in path and re.search("[*?]", path)
    return [path.replace("[", "[[]"), path] if has_brackets_and_wildcards else [path]


def is_hidden(path: str, asked: str) -> bool:
    """Return whether a file that was found under the folder or glob ``asked`` counts as hidden.

    A leading dot in a path component hides a file, unless ``asked`` itself has such a component.

    >>> is_hidden("data/.cache/a", "data"), is_hidden("data/.cache/a", "data/.cache/*")
    (True, False)

    The lock file of an open Excel workbook is hidden too, as it is on Windows.

    >>> is_hidden("data/~$a.xlsx", "data/*.xlsx"), is_hidden("data/~$a.xlsx", "data/~$a.xlsx")
    (True, False)
    """
    if path.rpartition("/")[2].startswith("~$") and "~$" not in asked:
        return True
    if path.startswith(asked):
        return "/." in path[len(asked) :]
    # ``asked`` is a glob. Only the components after its last wildcard-free leading folder count.
    base_folder = re.split(r"[*?\[]", asked, maxsplit=1)[0].rpartition("/")[0]
    has_dot_component = "/." in f"/{path.removeprefix(base_folder)}"
    asks_for_dot_component = "/." in f"/{asked.removeprefix(base_folder)}"
    return has_dot_component and not asks_for_dot_component


def files_at(path: str) -> set[str]:
    """Return the local files at or below a path, or at or below the matches of a glob.

    Raises:
        InputError: a folder cannot be read.
    """
    return {file for file in _entries_at(path) if os.path.isfile(file)}


def find_broken_links(path: str) -> list[str]:
    """Return the links without a target at or below a local path or glob, except hidden ones."""
    for pattern in candidate_globs(path):
        if entries := [entry for entry in _entries_at(pattern) if not is_hidden(entry, path)]:
            return sorted(entry for entry in entries if not os.path.exists(entry) and os.path.islink(entry))
    return []


def _entries_at(path: str) -> set[str]:
    """Return everything but folders at or below a path, or at or below the matches of a glob."""
    if os.path.lexists(path):
        matched = [path]
    else:
        matched = glob.glob(path, recursive=True, include_hidden=True) if glob.has_magic(path) else []
    return {os.path.normpath(file) for item in matched for file in _files_below(item)}


def _files_below(path: str) -> Iterator[str]:
    """Yield the files below a folder, or the file itself. Links to folders are followed, except cycles."""
    if not os.path.isdir(path):
        yield path
        return
    # For each folder to visit, the real paths of the root and of the links on the way to it. A link to one of
    # them is a cycle.
    visited_by_folder: dict[str, frozenset[str]] = {path: frozenset({os.path.realpath(path)})}
    for folder, subfolder_names, file_names in os.walk(path, followlinks=True, onerror=_raise_unreadable):
        visited = visited_by_folder.pop(folder)
        for name in list(subfolder_names):
            subfolder = os.path.join(folder, name)
            link_target = os.path.realpath(subfolder) if os.path.islink(subfolder) else None
            if link_target is None:
                visited_by_folder[subfolder] = visited
            elif link_target in visited:
                subfolder_names.remove(name)  # os.walk then does not enter it
            else:
                visited_by_folder[subfolder] = visited | {link_target}
        yield from (os.path.join(folder, name) for name in file_names)


def _raise_unreadable(error: OSError) -> None:
    raise InputError("a folder cannot be read", where=str(error.filename), fix="check its permissions")
