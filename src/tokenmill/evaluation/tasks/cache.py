"""A local cache of published benchmarks, which are downloaded once and verified on every use.

    hf://datasets/OWNER/NAME@COMMIT/test-*.parquet ──fetch──▶ NAME.SPLIT.DIGEST.jsonl        the rows
                                                              NAME.SPLIT.DIGEST.source.json  origin, checksum

The digest is a hash of the URL, so a new revision gets a new file. The source file is written last, and rows
without one are downloaded again. Rows are stored as JSON lines, which shards can split anywhere and read
without pyarrow.
"""

import hashlib
import logging
import os
import re
import shlex
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.data.formats.columns import object_of
from tokenmill.data.rows import read_records
from tokenmill.errors import InputChangedError, InputError, NetworkError
from tokenmill.evaluation.tasks.items import whole_file
from tokenmill.evaluation.tasks.questions import Publication
from tokenmill.run_folder.listing.locations import list_input

_COPY = re.compile(r".*\.[0-9a-f]{12}(?=\.jsonl$)")
"""Matches the path of a cached copy, up to the end of its digest."""
_COMMIT = re.compile("@[0-9a-f]{40}")
_FORMAT = 1
_log = logging.getLogger("tokenmill.driver")


def cache_folder() -> Path:
    """Return the folder of the cached benchmarks. It may not exist yet."""
    return Path(variable("XDG_CACHE_HOME") or Path.home() / ".cache").absolute() / "tokenmill" / "benchmarks"


def fetch(name: str, publication: Publication) -> str:
    """Return the path of the cached copy of a benchmark's rows, and download them if it is missing.

    Raises:
        InputChangedError: the copy or the published file does not match its checksum.
        InputError: there is no copy, and the publisher is unreachable, refuses access, or lacks the files.
        MissingExtraError: a package for the Hub or for Parquet is missing.
        StorageError: the copy could not be written.
    """
    digest = hashlib.sha256((publication.cache_key or publication.url).encode()).hexdigest()[:12]
    path = str(cache_folder() / f"{name}.{publication.split}.{digest}.jsonl")
    if os.path.isfile(path) and source_of(path):
        return path
    try:
        url, rows = _download_rows(name, publication)
    except NetworkError as error:
        raise _build_unreachable_error(name, publication, error.got) from error
    except InputError as error:
        if error.tag == "offline":
            raise _build_unreachable_error(name, publication, "HF_HUB_OFFLINE is set") from error
        raise type(error)(
            f"{name} cannot be fetched: {error.what}",
            where=error.where,
            expected=error.expected,
            got=error.got,
            fix="; or ".join(filter(None, [error.fix, "evaluate on a local file with --tasks FILE"])),
        ) from error
    # Write the rows first and the source file last, so that an interrupted download is repeated.
    data = b"".join(map(storage.dump_json, rows))
    record = {
        "format": _FORMAT,
        "url": url,
        "num_rows": len(rows),
        "sha256": hashlib.sha256(data).hexdigest(),
    }
    storage.write_atomic(path, data)
    storage.write_atomic(_record_path(path), storage.dump_json(record, indent=1))
    return path


def source_of(path: str) -> str:
    """Return the URL, with its commit, from which a cached copy was downloaded.

    Returns an empty string for a file that is not a cached copy.

    Raises:
        InputChangedError: the copy has changed since the download.
    """
    record_path = _record_path(path)
    if not (record_path and storage.is_local(path) and storage.exists(record_path)):
        return ""
    # A damaged source file gives a string instead of a dictionary.
    record = object_of(storage.read_bytes(record_path).decode(errors="replace"))
    sha256 = storage.sha256_of(path)
    if not isinstance(record, dict) or sha256 != record.get("sha256"):
        raise InputChangedError(
            "the cached copy of a benchmark has changed since it was fetched",
            where=path,
            expected=f"the SHA-256 in {record_path}",
            got=sha256,
            fix=f"rm {shlex.quote(path)}; the command that started the run then fetches it again",
        )
    return str(record["url"])


def _record_path(path: str) -> str:
    """Return the path of the source file of a cached copy, or an empty string for any other path."""
    match = _COPY.match(path)
    return f"{match[0]}.source.json" if match else ""


def _build_unreachable_error(name: str, publication: Publication, got: str) -> InputError:
    """Build the error for a benchmark that is not cached and cannot be downloaded."""
    return InputError(
        f"{name} is not in the local cache, and its publisher is unreachable",
        where=publication.url,
        expected=f"network access, or a copy in {cache_folder()}",
        got=got,
        fix="run the same command once on a machine with internet access and copy that folder here; "
        "or set HF_ENDPOINT to a mirror of the Hub, or HTTPS_PROXY to a proxy",
    )


def _download_rows(name: str, publication: Publication) -> tuple[str, list[Any]]:
    """Download a benchmark's rows. Returns the URL with the commit that was read, and the rows."""
    if publication.rows:
        return publication.url, list(publication.rows)
    _log.warning("fetching %s (%s) from %s", name, publication.split, publication.url)
    url, files = _list_published_files(publication)
    rows = [row for file in files for row in _download_file(file, publication.sha256)]
    if not rows:
        raise InputError(
            "no rows were found at the benchmark's URL",
            where=url,
            fix=f"check HF_ENDPOINT, or pass files named {name}.*",
        )
    return url, rows


def _list_published_files(publication: Publication) -> tuple[str, list[str]]:
    """Return the publication's URL with the commit that is actually read, and the URLs of its files."""
    url = publication.url
    if not storage.is_hub(url):
        return url, [url]
    try:
        files = list_input(url)
    except InputError as error:
        if not (publication.branch and error.tag == "no_such_revision"):
            raise
        raise InputError(
            "the Hub no longer has its pinned commit, and a newer one may have other items",
            where=url,
            fix=f"copy {cache_folder()} from a machine that has the benchmark; or download "
            f"{_COMMIT.sub(f'@{publication.branch}', url)}, and name the file after the benchmark",
        ) from error
    commit = _COMMIT.search(files[0].url) if files else None
    if commit:  # replace the revision in the URL with the commit that it resolved to
        url = re.sub("(?<=/)([^/@]+)@(?:refs/convert/)?[^/]+", rf"\1{commit[0]}", url, count=1)
    return url, [file.url for file in files]


def _download_file(url: str, sha256: str) -> Iterator[Any]:
    """Download one published file, check its ``sha256`` if one is given, and yield its rows."""
    data = storage.read_bytes(url)
    actual_sha256 = hashlib.sha256(data).hexdigest() if sha256 else ""
    if actual_sha256 != sha256:
        raise InputChangedError(
            "the published file has changed: its checksum is not the expected one",
            where=url,
            expected=f"SHA-256 {sha256}",
            got=actual_sha256,
            fix="check that the response comes from the publisher, and not from a proxy",
        )
    with tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        yield from (row for _, row in read_records(whole_file(file.name, name=url)))
