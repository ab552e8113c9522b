"""Lists the files behind a recipe input's paths, URLs and names, with their sizes and versions.

``list_input`` is the entry point for one path, given as ``text`` with its ``#`` options. ``files_of_paths``
combines all paths of an input for a job's plan. A run *pins* an input by recording its listing in the run
folder, so that all its jobs use the same files.

A *paths file* is a text file with one path or URL on each line (see ``crawl``). It has no sizes, and one
request for each of 90,000 archives is more than their server allows. So if it lists many remote files, only a
sample is queried, and the others get the sample's mean size. Readers correct for that: see
``data.readers.open_piece``.
"""

import hashlib
import itertools
import logging
import os
import re
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.listing import crawl, samples
from tokenmill.run_folder.listing.cache import chosen_pins, listings
from tokenmill.run_folder.listing.file_columns import find_columns
from tokenmill.run_folder.listing.input_files import InputFile, short_names
from tokenmill.run_folder.listing.options import ALL_SPLITS, InputOptions, split_options
from tokenmill.run_folder.listing.repositories import list_repositories
from tokenmill.run_folder.listing.wiki_dumps import refuse_repeated_dumps
from tokenmill.storage import FileInfo, paths
from tokenmill.storage.versions import FileState, version_until

Listing = Mapping[str, Sequence[FileInfo]]
"""The files of each path of an input."""

_MAX_EXACT_SIZES = 500  # remote files of a paths file up to which every size is queried
_NUM_SAMPLED = 32  # files whose sizes are queried beyond that limit
_NUM_THREADS = 8
_MAX_SHOWN = 3
_FORMAT = 1  # version of the file format in which a run records a listing
_log = logging.getLogger("tokenmill.driver")


def list_input(text: str) -> list[FileInfo]:
    """Return the files that an input path matches now, sorted by URL, each with a version.

    The list is empty if nothing is there.

    Raises:
        ConfigError: an option is wrong.
        InputError: a dump or a data set is unknown or access is denied, a paths file lists missing files, or
            a file's path is not UTF-8.
        NetworkError: a server does not answer.
    """
    cache = listings()
    if text in cache:
        return cache[text]
    files = sorted(map(_with_version, _list_by_kind(text)), key=lambda file: file.url)
    _check_utf8(files)
    if not all(file.has_ranges for file in files):
        _log.warning(
            "%s: the server does not support range requests, so every shard downloads its file from the "
            "start. "
            "To download it once: tokenmill fetch SOURCE FOLDER",
            text,
        )
    cache[text] = files
    return files


def _check_utf8(files: Sequence[FileInfo]) -> None:
    """Refuse paths that are not valid UTF-8, since a job's plan and the ids of documents cannot hold them."""
    # Python represents the invalid bytes of a path by these surrogates.
    invalid_urls = [file.url for file in files if re.search("[\udc80-\udcff]", file.url)]
    if not invalid_urls:
        return
    shown = [os.fsencode(url).decode(errors="backslashreplace") for url in invalid_urls[:_MAX_SHOWN]]
    if len(invalid_urls) > _MAX_SHOWN:
        shown.append(f"and {len(invalid_urls) - _MAX_SHOWN:,} more")
    raise InputError(
        "the name of an input file or of its folder is not UTF-8",
        where=", ".join(shown),
        fix="rename the file or folder; for many Latin-1 names: convmv -r -f latin1 -t utf8 --notest FOLDER",
    )


def current_file(url: str) -> FileInfo | None:
    """Return the current size and version of one file, or None if it is missing."""
    if storage.is_local(url):
        return FileState.of_local(os.stat(url)).describe(url) if os.path.isfile(url) else None
    return next((_with_version(file) for file in storage.list_files(url) if file.url == url), None)


def _with_version(file: FileInfo) -> FileInfo:
    """Use a file's size as its version if the storage reports none."""
    return file if file.version else replace(file, version=str(file.num_bytes))


def _list_by_kind(text: str) -> list[FileInfo]:
    """List an input path according to its kind, and apply its options."""
    location, options = split_options(text)
    # For a whole data set on the Hub, ``hub_files`` selects the splits itself.
    has_split_options = options.config or options.split or options.heldout
    if has_split_options and not is_whole_dataset(location):
        return _choose_files(_list_splits(location, options), options)
    if location.startswith(crawl.SCHEME):
        return _list_paths_file(crawl.dump_paths_url(location), options)
    if crawl.is_paths_file(location) and current_file(location):
        return _list_paths_file(location, options)
    return _choose_files(_stored_files(location, options), options)


def _choose_files(files: Sequence[FileInfo], options: InputOptions) -> list[FileInfo]:
    """Apply the options ``#share`` and ``#first`` to listed files, and sort the result by URL."""
    file_by_url = {file.url: file for file in files}
    return [file_by_url[url] for url in _choose_urls(sorted(file_by_url), options)]


def _list_paths_file(url: str, options: InputOptions) -> list[FileInfo]:
    """Return the files that a paths file lists and that the options ``#share`` and ``#first`` select."""
    # Choose among the lines first, so that fewer sizes are queried.
    return _query_sizes(_choose_urls(crawl.listed_urls(url), options), url)


def is_whole_dataset(location: str) -> bool:
    """Return whether a location is a whole data set on the Hub, and not a path within one."""
    if not storage.is_hub(location):
        return False
    from tokenmill.storage.hub import HubPath  # deferred: it needs fsspec and urllib

    hub_path = HubPath.of(location)
    return hub_path.is_dataset and not hub_path.path


def list_whole_path(location: str, options: InputOptions) -> list[FileInfo]:
    """Return all files at a location, ignoring the options that select among them."""
    return list_input(f"{location}#unit={options.unit}" if options.unit else location)


def _list_splits(location: str, options: InputOptions) -> list[FileInfo]:
    """Return the files of the selected splits of a data set in a folder, in any storage."""
    # deferred: they need fsspec and urllib
    from tokenmill.run_folder.listing.dataset_splits import list_chosen_files, open_folder, open_matches
    from tokenmill.run_folder.listing.heldout_files import find_heldout_files

    files = list_whole_path(location, options)
    if not files:
        return []
    names_split = options.config or options.split not in ("", ALL_SPLITS)
    folder = open_folder(location, files) if names_split else open_matches(location, files)
    if folder is None:
        raise ConfigError(
            "#config and #split apply only to a data set, and this input is not a folder",
            where=location,
            expected="FOLDER#config=NAME#split=NAME, or a data set of the Hub",
            fix="pass the data set's folder, or remove the option",
        )
    if options.split == ALL_SPLITS and not options.config:
        return files
    if options.split or options.config:
        return list_chosen_files(folder, options)
    # Only ``#heldout=skip`` is left.
    heldout = find_heldout_files(folder, keeps_validation=bool(options.validation))
    return [file for path, file in folder.list_below("").items() if path not in heldout]


def _stored_files(location: str, options: InputOptions) -> list[FileInfo]:
    """List a sample, local repositories, a path on the Hub, or ordinary files."""
    if location.startswith(samples.SCHEME):
        return samples.list_sample(location)
    if options.unit and storage.is_local(location):
        return list_repositories(location)
    if not storage.is_hub(location):
        return storage.list_files(location)
    from tokenmill.run_folder.listing.hub_dataset import hub_files  # deferred: it needs fsspec and urllib

    return hub_files(location, options)


def _choose_urls(urls: list[str], options: InputOptions) -> list[str]:
    """Apply the options ``#share`` and ``#first`` to sorted URLs.

    The choice depends on the files' logical names, and not on where they are stored.
    """
    if options.share == 1 and not options.first:
        return urls
    urls = [url for url in urls if not paths.is_description(url)]
    if options.share < 1 and urls:
        names = _logical_names(urls)
        shuffled = sorted(urls, key=lambda url: _hash_name(options.seed, names[url]))
        num_chosen = max(1, round(options.share * len(urls)))
        urls = sorted(shuffled[:num_chosen])
    return urls[: options.first or None]


def _hash_name(seed: int, name: str) -> bytes:
    """Return a hash of a seed and a name, which gives names a reproducible random order."""
    return hashlib.sha256(f"{seed} {name}".encode(errors="surrogateescape")).digest()


def _query_sizes(urls: Sequence[str], where: str) -> list[FileInfo]:
    """Return the files that a paths file lists, with their sizes, estimated if there are many."""
    # Query all local files, and all remote files or a reproducible random sample of them.
    remote_urls = [url for url in urls if not storage.is_local(url)]
    if len(remote_urls) > _MAX_EXACT_SIZES:
        remote_urls = sorted(remote_urls, key=lambda url: _hash_name(0, url.rpartition("/")[2]))[
            :_NUM_SAMPLED
        ]
    version = version_until(time.time())
    queried = {url: current_file(url) for url in urls if storage.is_local(url)}
    with ThreadPoolExecutor(_NUM_THREADS) as pool:
        remote_files = dict(zip(remote_urls, pool.map(current_file, remote_urls), strict=True))
    queried |= remote_files
    if missing := sorted(url for url, file in queried.items() if file is None):
        raise InputError(
            "a paths file lists files that do not exist",
            where=where,
            got=f"{len(missing):,} of {len(queried):,} checked: {', '.join(missing[:_MAX_SHOWN])}",
            fix="obtain them, or remove their lines; #first=N takes only the first files",
        )

    # A file that was not queried gets the mean size of the sample.
    remote_bytes = sum(file.num_bytes for file in remote_files.values() if file)
    mean_bytes = max(1, remote_bytes // max(1, len(remote_files)))
    return [queried.get(url) or FileInfo(url=url, num_bytes=mean_bytes, version=version) for url in urls]


def _logical_names(urls: Sequence[str], named_folders: Sequence[str] = ()) -> dict[str, str]:
    """Return the logical name of each of the sorted URLs.

    The names include the URLs' query strings only if two URLs differ in nothing else. A file below one of
    ``named_folders`` keeps that folder in its name.
    """
    plain_urls = [paths.plain_url(url) for url in urls]
    if len(set(plain_urls)) < len(plain_urls):
        names = short_names([*urls, *named_folders])
        return {url: names[url] for url in urls}
    names = short_names([*plain_urls, *named_folders])
    return {url: names[plain_url] for url, plain_url in zip(urls, plain_urls, strict=True)}


def files_of_paths(texts: Sequence[str], name: str, run_url: str = "") -> list[InputFile]:
    """Return the files of all paths of the recipe input ``name``, sorted by logical name.

    If the run at ``run_url`` has recorded the listing of a path, that listing is used instead of a new one.

    Raises:
        InputError: a path matches no file, or two paths give different columns to one file.
    """
    pinned = read_pins(run_url, texts)
    listed: dict[str, list[FileInfo]] = {}
    for text in texts:
        listed[text] = pinned.get(text) or list_input(text)
        if not listed[text]:
            raise InputError("no such input", where=f"input {name}", got=text, fix="check the path")
    by_url = {info.url: info for infos in listed.values() for info in infos}
    refuse_repeated_dumps(by_url, f"input {name}")
    # With ``#folders=N``, the last N folders of a file's path must stay in its logical name.
    named_folders: set[str] = set()
    for text, infos in listed.items():
        if depth := split_options(text)[1].folders:
            named_folders.update(paths.plain_url(info.url).rsplit("/", depth)[0] for info in infos)
    names = _logical_names(sorted(by_url), sorted(named_folders))
    columns = find_columns(listed, f"input {name}")
    files = [
        InputFile(
            url=url, name=names[url], num_bytes=info.num_bytes, version=info.version, columns=columns[url]
        )
        for url, info in by_url.items()
    ]
    return sorted(files, key=lambda file: file.name)


def is_local_input(text: str) -> bool:
    """Return whether an input path names only local files. A paths file may list remote ones."""
    return storage.is_local(text) and not crawl.is_paths_file(split_options(text)[0])


def read_pin(run_url: str, text: str) -> list[FileInfo]:
    """Return the files that a run has pinned for a remote path or an input of one path, if any."""
    return read_pins(run_url, [text]).get(text, [])


def read_pins(run_url: str, texts: Sequence[str]) -> dict[str, list[FileInfo]]:
    """Return the files that a run has pinned for the paths of an input. Paths without a pin are left out."""
    if not run_url:
        return {}
    run_url = storage.absolute(run_url)
    chosen = chosen_pins()
    pinned: dict[str, list[FileInfo]] = {}
    for group in _group_paths(texts):
        url = _pin_url(run_url, group)
        if all((run_url, text) in chosen for text in group):
            pinned |= {text: list(chosen[run_url, text]) for text in group}
        elif storage.exists(url):
            record = storage.read_json(url)
            files = (
                FileInfo(url=url, num_bytes=size, version=version) for url, size, version in record["files"]
            )
            counts = record.get("counts", [len(record["files"])])
            pinned |= {
                text: list(itertools.islice(files, count)) for text, count in zip(group, counts, strict=True)
            }
    return {text: files for text, files in pinned.items() if files}


def write_pins(run_url: str, texts: Sequence[str], listing: Listing, *, replaces: bool = True) -> None:
    """Record the files of an input's paths in the run folder, so that the run keeps using them.

    A path without files in ``listing`` loses its pin. If ``replaces`` is False, existing pins stay.
    """
    for group in _group_paths(texts):
        url = _pin_url(run_url, group)
        listed = [listing.get(text, ()) for text in group]
        rows = [[file.url, file.num_bytes, file.version] for files in listed for file in files]
        counts = [len(files) for files in listed]
        content = storage.dump_json(
            {"format": _FORMAT, "input": "\n".join(group), "files": rows, "counts": counts}
        )
        if not storage.exists(url):
            if rows:
                storage.publish_once(url, content)
        elif replaces and not rows:
            storage.remove(url)
        elif replaces and storage.read_bytes(url) != content:
            storage.write_atomic(url, content)


def _group_paths(texts: Sequence[str]) -> list[list[str]]:
    """Group an input's paths by their pin file.

    The local paths share one file, since a shell expands a glob into thousands of them.
    """
    groups = [[text] for text in texts if not storage.is_local(text)]
    local_paths = [text for text in dict.fromkeys(texts) if storage.is_local(text)]
    return [*groups, local_paths] if local_paths else groups


def _pin_url(run_url: str, texts: Sequence[str]) -> str:
    digest = _hash_name(0, "\n".join(texts)).hex()
    return storage.join(run_url, "inputs", f"{digest[:16]}.json")
