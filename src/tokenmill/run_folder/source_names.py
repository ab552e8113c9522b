"""Name the source of each file of a job's input. The job's plan stores these names.

    --data news.csv forum/ cc://CC-MAIN-2024-10           news, forum, CC-MAIN-2024-10
    --data corpus/    with  wiki/a.pdf  wiki/b.pdf        wiki
                            faq.jsonl                     faq
                            c4-00000.gz  c4-00001.gz      c4
                            a.pdf  b.html  part-0.csv     corpus

The user gives an input as a list of *entries*, each a path or the result of a job. With several entries, each
is a *source*. Within a single entry, each top-level folder or file of rows is one. Readers record the name on
every document that has no source yet (``data.document_sources``).

The class ``Source`` is more general: it describes where a whole input or one entry comes from.
"""

import posixpath
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.run_folder.files.paths import parse_latest_path, split_job_url
from tokenmill.run_folder.jobs.sources import Source, differences
from tokenmill.run_folder.listing.file_columns import load_columns
from tokenmill.run_folder.listing.file_types import ROW_FORMATS, find_type
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listing.options import split_options
from tokenmill.storage.paths import plain_url

MAX_SOURCES = 2000
"""An input with more folders is a single source. The limit allows a folder for each language of FineWeb 2."""
_MAX_FILE_SOURCES = 100
"""More files than this side by side are the parts of one source."""
_EXTENSION = re.compile(r"(?<=.)\.[A-Za-z]\w*(\.(gz|zst|xz|bz2))?$")
_SHARD_NUMBER = re.compile(
    r"(^|[-_.])(0\d{2}|\d{5}|\d+-of-\d|(part|shard|chunk)[-_]?\d).*", re.IGNORECASE | re.DOTALL
)
"""The end of a name from the number of a shard on. A year, as in ``news-2024``, does not match."""
_JOB_SHARD = re.compile(r"\d{5}(-\d{5})?\.(jsonl(\.zst|\.gz)?|parquet|arrow)")
_PLAIN_NAMES = ("", "data", "train")
"""Names that say nothing about the origin of a file."""


def name_sources(
    whole: Source, files: Sequence[InputFile], list_urls: Callable[[Source], list[str]], *, by_source: bool
) -> list[InputFile]:
    """Return the files of an input, each with its ``source_name``.

    Args:
        whole: the input. The files of a job of the same run get no name, since their documents have one.
        files: all files of the input.
        list_urls: returns the URLs of the files of one entry.
        by_source: whether the job has the option ``by_source``, with which the user declares that every
            top-level file is a source.
    """
    if whole.folder or not files:
        return list(files)
    entries = list_entries(whole)
    anonymous = [replace(entry, paths=tuple(map(_hide_addresses, entry.paths))) for entry in entries]
    if len(entries) == 1:
        (entry_name,) = name_entries(anonymous, [[file.url for file in files]], is_public=False)
        names = _name_within(entry_name, files, by_source=by_source)
    elif not whole.results and (by_source or _is_expanded_glob(entries)):
        names = _name_within(_name_shared_folder(files), files, by_source=by_source)
    else:
        urls = list(map(list_urls, entries))
        # The names are published with the documents, and a URL may hold a password.
        has_urls = not all(storage.is_local(path) for entry in entries for path in entry.paths)
        entry_names = name_entries(anonymous, urls, is_public=has_urls)
        name_by_url = {url: name for name, listed in zip(entry_names, urls, strict=True) for url in listed}
        names = [name_by_url.get(file.url, "") for file in files]
    return [replace(file, source_name=name) for file, name in zip(files, names, strict=True)]


def _is_expanded_glob(entries: Sequence[Source]) -> bool:
    """Return whether the paths are too many to be sources, or are numbered shards, as after ``data/*``."""
    last_components = (plain_url(split_options(entry.paths[0])[0]).rpartition("/")[2] for entry in entries)
    are_shards = all(find_type(name).format and _SHARD_NUMBER.search(name) for name in last_components)
    return are_shards or len(entries) > _MAX_FILE_SOURCES


def _name_shared_folder(files: Sequence[InputFile]) -> str:
    """Return the name of the innermost folder that holds all the files."""
    shared = posixpath.commonpath([f"/{plain_url(file.url)}".rpartition("/")[0] or "/" for file in files])
    if shared.lstrip("/") == posixpath.expanduser("~").strip("/"):
        return "home"  # the folder's own name is the user's login
    return make_safe(_hide_addresses(shared.rpartition("/")[2]).rpartition("@")[2])  # without any password


def _hide_addresses(path: str) -> str:
    """Replace the e-mail addresses in a path, since no block removes them from the name of a source."""
    return re.sub(r"[^/\s@]+@[\w-]+(\.[\w-]+)*\.[A-Za-z]{2,}", "mailbox", path)


def _number_mailboxes(names: Sequence[str]) -> list[str]:
    """Replace the e-mail addresses in source names, and add numbers so that the names stay distinct."""
    personal = sorted({name for name in names if _hide_addresses(name) != name})
    new_names = {name: f"{_hide_addresses(name)}-{number}" for number, name in enumerate(personal, 1)}
    return [new_names.get(name, name) for name in names]


def _name_within(entry_name: str, files: Sequence[InputFile], *, by_source: bool) -> list[str]:
    """Return the source name of each file of a single entry."""
    tops = [entry_name if is_job_shard(file.name) else name_top(file.name) for file in files]
    if by_source and len(set(tops)) <= MAX_SOURCES:
        return _number_mailboxes(tops)

    names = [
        _SHARD_NUMBER.sub("", _hide_addresses(top)) if _may_name_source(file) else ""
        for file, top in zip(files, tops, strict=True)
    ]
    file_sources = {name for file, name in zip(files, names, strict=True) if "/" not in file.name}
    if len(file_sources) > _MAX_FILE_SOURCES:
        names = [name if "/" in file.name else "" for file, name in zip(files, names, strict=True)]
    distinct = set(names)
    if len(distinct) > MAX_SOURCES or distinct.issubset(_PLAIN_NAMES):
        is_plain_file = (
            entry_name in _PLAIN_NAMES and files[0].name == plain_url(files[0].url).rpartition("/")[2]
        )
        return [_name_shared_folder(files) if is_plain_file else entry_name] * len(files)
    return [name or entry_name for name in names]


def is_job_shard(file_name: str) -> bool:
    """Return whether a file is named like the documents that a shard of a job writes."""
    return bool(_JOB_SHARD.fullmatch(file_name))


def _may_name_source(file: InputFile) -> bool:
    """Return whether a file is in a folder or holds rows, unlike a single document or a web archive."""
    if "/" in file.name or load_columns(file.columns).sample_by:
        return True
    file_type = find_type(file.name)
    return file_type.format in ROW_FORMATS and file_type.group != "description"


def name_top(file_name: str) -> str:
    """Return a file's top-level folder, or else the file name without extensions."""
    top, slash, _ = file_name.partition("/")
    return top if slash else re.sub(r"(?<=.)\.\w+(\.(gz|zst|xz|bz2))?$", "", top, count=1)


def make_safe(name: str) -> str:
    """Return a source name without special characters.

    >>> make_safe("../news (old)")
    'news-old'
    """
    return re.sub(r"[^\w.-]+", "-", name).strip("-._") or "source"


def list_entries(whole: Source) -> list[Source]:
    """Return the entries of an input's list: first the results of jobs, then the paths."""
    paths = dict.fromkeys(path for part in (whole, *whole.parts) for path in part.paths)
    return [*whole.results, *(Source(paths=(path,)) for path in paths)]


def name_entries(entries: Sequence[Source], urls: Sequence[Sequence[str]], *, is_public: bool) -> list[str]:
    """Return a distinct source name for each entry, taken from its folder, file or run.

    ``urls`` has the URLs of each entry's files.
    """
    # Remove the query of a URL, which may hold an access key.
    paths = [
        entry.label if entry.folder else re.sub(r"\?\w[\w-]*=[^#]*", "", entry.paths[0]) for entry in entries
    ]
    # A job's result is named after its run folder, and a path after its last component.
    source_names = [
        split_job_url(entry.folder).run_url.rpartition("/")[2]
        if entry.folder
        else _name_path(path, entry_urls)
        for entry, path, entry_urls in zip(entries, paths, urls, strict=True)
    ]
    # A path outside the Hub may hold a password. Replace it with its source name and its ``#`` options.
    if is_public:
        paths = [
            path if storage.is_hub(path) else source_name + path.removeprefix(split_options(path)[0])
            for source_name, path in zip(source_names, paths, strict=True)
        ]
    # Distinguish equal source names by the parts in which their paths differ.
    for source_name, count in Counter(source_names).items():
        if count == 1:
            continue
        indices = [index for index, other in enumerate(source_names) if other == source_name]
        folders = [re.sub(r"/\*[^/]*$", "", paths[index]) for index in indices]  # without a final wildcard
        for index, difference in zip(indices, differences(folders), strict=True):
            source_names[index] = difference if source_name in difference else f"{difference}/{source_name}"

    # Replace special characters, and number the source names that are still equal.
    distinct: list[str] = []
    for source_name in source_names:
        safe_name = make_safe(source_name)
        while safe_name in distinct:
            safe_name += f"-{len(distinct) + 1}"
        distinct.append(safe_name)
    return distinct


def _name_path(path: str, urls: Sequence[str]) -> str:
    """Return the source name of a path: its last component before any wildcard, without a file's extensions.

    ``urls`` are the files that the path matches. They show whether that component is a file or a folder.
    """
    location = split_options(path)[0]
    latest = parse_latest_path(location)
    if latest and latest.port and latest.inner == "**":  # all files of a job's port: use the run's name
        location = latest.run_url
    last = re.split(r"[*?\[]", location)[0].rstrip("/-_.").rpartition("/")[2]
    return _EXTENSION.sub("", last) if urls[0].partition("?")[0].endswith(f"/{last}") else last
