"""Read and write files by URL: local paths, ``s3://``, ``https://``, ``hf://`` and fsspec protocols.

This package is tokenmill's common interface to storage. There are three ways to write:

    write_atomic   for control files that are rewritten: readers see the old bytes or the new ones
    publish_once   for commit records: of several racing writers exactly one wins
    create         for data under a private name, which is not read until a commit record refers to it

Each of them keeps the old state if the writer dies at any point. For the guarantees on object stores, see
``s3``. A file that another host has created is visible at once, even on NFS, and ``exists`` and
``list_names`` do not mistake a file system error for a missing file.

The functions choose a backend by the URL. Requests are counted, and retried until a deadline:

    a path            local, lookup; ``paths`` expands folders and globs
    s3://             s3, files ──> client ──> s3fs's client
    https://, hf://   web, hub ──> web_client ──> network/

``ranges`` provides a seekable file on top of any backend, and ``versions`` detects a file that has changed.
``repeats`` makes many small ranged GETs on S3 cheap. ``retries`` has the backoff between tries.
``hub_download`` fetches a model's ``model_files`` into ``hub_cache``, and ``git_lfs`` recognizes Git LFS
pointers. ``temporary`` has local folders whose removal is retried.

A response can be lost after the server has executed the request, so a retry may be refused because of its own
first try. Writers to S3 therefore store a nonce in the object's metadata, and read it back after a lost
response.
"""

import codecs
import contextlib
import functools
import hashlib
import io
import itertools
import json
import os
import stat
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, BinaryIO, cast

from tokenmill.base import system
from tokenmill.errors import FormatError, MissingExtraError, StorageError
from tokenmill.storage import confinement, local, lookup, paths, sharing
from tokenmill.storage.names import FileInfo, FileRange, Upload
from tokenmill.storage.ranges import OpenedFile, RangeReader, input_errors
from tokenmill.storage.versions import FileState, checksum_of, tag_of

if TYPE_CHECKING:
    from tokenmill.storage.hub import HubStore
    from tokenmill.storage.s3 import S3Store
    from tokenmill.storage.web import WebStore
    from tokenmill.storage.web_client import WebClient

__all__ = [
    "FileInfo",
    "OutputFile",
    "Upload",
    "abort_upload",
    "absolute",
    "age_seconds",
    "create",
    "dump_json",
    "exists",
    "expect",
    "is_exclusive",
    "is_hub",
    "is_hub_model",
    "is_local",
    "is_web",
    "join",
    "list_files",
    "list_names",
    "list_partials",
    "list_uploads",
    "local_path",
    "make_folders",
    "open_input",
    "publish_once",
    "read_bytes",
    "read_json",
    "read_range",
    "read_text",
    "remove",
    "requests",
    "resolve_parents",
    "s3_of",
    "setting",
    "sha256_of",
    "sync_names",
    "web_client_of",
    "write_atomic",
]

_BOMS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # before UTF-16: it begins with the same bytes
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_BEYOND_ANY_END = 1 << 44
"""An offset beyond the end of any file, used for a span that reaches to the file's end."""
_memory_lock = threading.Lock()
"""Makes the check and the write of ``_publish_remote`` one step for the threads of this process."""


def is_local(url: str) -> bool:
    """True for a path of the local file system (``file://`` included)."""
    return "://" not in url or url.startswith("file://")


def is_web(url: str) -> bool:
    """True for ``https://`` and ``http://``."""
    return url.startswith(("https://", "http://"))


def is_hub(url: str) -> bool:
    """Return whether a URL names a data set or model on the Hugging Face Hub.

    Other ``hf://`` URLs, such as those of spaces, are left to fsspec.
    """
    return url.startswith("hf://") and not url.startswith(("hf://spaces/", "hf://buckets/", "hf://models/"))


def local_path(url: str) -> Path:
    """Return the ``Path`` of a local URL.

    Raises:
        StorageError: the URL is not local.
    """
    if not is_local(url):
        raise StorageError(
            "this operation needs a local path, not a remote URL",
            got=url,
            fix="name a folder on a shared file system",
        )
    return Path(_path_of(url))


def _path_of(url: str) -> str:
    # Expand ~ here, since a path in a recipe does not pass through a shell.
    return os.path.expanduser(url.removeprefix("file://"))


def absolute(url: str) -> str:
    """Return the absolute form of a local path. Other URLs only lose their trailing slashes."""
    return str(local_path(url).absolute()) if is_local(url) else url.rstrip("/")


def resolve_parents(url: str) -> str:
    """Return a local path without ``..``, as the kernel would resolve it. Other paths are left as they are.

    Python shortens ``link/..`` as text in places such as ``sys.path``, which gives another folder. Links
    after the last ``..`` are kept, since their targets may have other names on other nodes.
    """
    parts = local_path(url).parts if is_local(url) else ()
    if ".." not in parts:
        return url
    end = len(parts) - parts[::-1].index("..")
    return os.path.join(os.path.realpath(Path(*parts[:end])), *parts[end:])


def join(base: str, *parts: str) -> str:
    """Join path parts with slashes.

    >>> join("s3://bucket/run/", "jobs", "a")
    's3://bucket/run/jobs/a'
    """
    return "/".join([base.rstrip("/"), *(part.strip("/") for part in parts)])


def _s3(url: str) -> "S3Store | None":
    """Return this process's S3 store if the URL is on S3, and otherwise None."""
    return s3_of(os.getpid()) if url.startswith(("s3://", "s3a://")) else None


@functools.cache
def s3_of(pid: int) -> "S3Store":
    """Return the S3 store of the process ``pid``, so that a forked process gets its own connections."""
    from tokenmill.storage.s3 import connect  # deferred, like fsspec

    return connect()


@functools.cache
def web_client_of(pid: int) -> "WebClient":
    """Return the HTTP client of the process ``pid``, for web servers and the Hub."""
    from tokenmill.storage.web_client import WebClient  # deferred, like fsspec

    return WebClient()


def _web_or_hub_store(url: str) -> "WebStore | HubStore | None":
    """Return the store for a URL of a web server or of the Hub, and None for other URLs."""
    if not (is_web(url) or is_hub(url)):
        return None
    from tokenmill.storage import hub, web  # deferred, like fsspec

    store_class = web.WebStore if is_web(url) else hub.HubStore
    return store_class(web_client_of(os.getpid()))


def cached_copy(url: str) -> str:
    """Return the local path of a Hub model's file if it was downloaded, or else an empty string."""
    if not is_hub(url):
        return ""
    from tokenmill.storage import hub  # deferred, like fsspec

    return hub.cached_file(url)


def is_hub_model(url: str) -> bool:
    """True for a model of the Hugging Face Hub, or a folder or file in it."""
    return is_hub(url) and not url.startswith("hf://datasets/")


def _filesystem(url: str) -> tuple[Any, str]:
    """Return the fsspec file system for a URL, and the path in it."""
    import fsspec  # deferred: it would take a third of a worker's start time, and local files do not need it

    # gcsfs would use stale listings, which lack what other tasks have written since
    options = {"use_listings_cache": False} if url.startswith(("gs://", "gcs://")) else {}
    try:
        return cast("tuple[Any, str]", fsspec.core.url_to_fs(url, **options))
    except ImportError as error:
        protocol = url.split("://", 1)[0]
        raise MissingExtraError.of(f"for {protocol}://", "remote", url) from error
    except ValueError as error:
        raise StorageError(
            "the URL has an unknown protocol",
            where=url,
            expected="a local path, s3://, https://, hf://, gs:// or another protocol that fsspec supports",
            got=str(error),
        ) from error


def _writable_filesystem(url: str) -> tuple[Any, str]:
    if url.startswith("hf://"):
        from tokenmill.storage.hub_upload import prepare_single_write  # deferred, like fsspec

        prepare_single_write(url)
    return _filesystem(url)


def setting(protocol: str, name: str) -> str:
    """Return a value of fsspec's configuration, such as from ``FSSPEC_PROTOCOL_NAME``, or "" if unset."""
    import fsspec  # deferred, as above

    return str(fsspec.config.conf.get(protocol, {}).get(name, ""))


def _buffered_file_class() -> Any:
    import fsspec.spec  # deferred, as above

    return fsspec.spec.AbstractBufferedFile


def exists(url: str) -> bool:
    """Return whether a file or folder exists. On S3, which has no folders, only files count.

    Raises:
        StorageError: the file system fails, or denies access to a parent folder.
    """
    if is_local(url):
        with _storage_errors(url, "check for a file"):
            return lookup.exists(_path_of(url))
    if store := _s3(url):
        return store.exists(url)
    if is_web(url) or is_hub_model(url):
        return bool(list_files(url))
    filesystem, path = _filesystem(url)
    filesystem.invalidate_cache()
    return bool(filesystem.exists(path))


def written_at(url: str) -> float | None:
    """Return a file's modification time by the file server's clock, or None if remote or missing.

    Only differences between files of one file system are meaningful.
    """
    if not is_local(url):
        return None
    try:
        return lookup.retried(lookup.modified_at, _path_of(url))
    except OSError:
        return None


def read_modification_time(url: str) -> float | None:
    """Return a file's modification time for display, or None if it is unknown.

    Unlike ``written_at``, this asks S3 too, whose times are only accurate to the second.
    """
    store = _s3(url)
    if store is None:
        return written_at(url)
    response = store.head(url)
    return None if response is None else float(response["LastModified"].timestamp())


def age_seconds(url: str, folder: str) -> float | None:
    """Return a lower bound on a file's age in seconds, or None if it is unknown.

    The result does not depend on the clocks of the hosts.

    Args:
        url: the file.
        folder: a folder on the same file system, where an empty file is created to read the server's clock.
    """
    if not is_local(url):
        return None
    now = lookup.server_time(_path_of(folder))
    written = written_at(url)
    return None if written is None else max(0.0, now - written)


def read_bytes(url: str) -> bytes:
    """Return the whole content of a file.

    Raises:
        InputError: the file is missing or not readable.
    """
    with input_errors(url):
        if is_local(url):
            return lookup.read_file(_path_of(url))
        confinement.check_url(url)
        if store := _s3(url):
            return store.read(url)
        if _web_or_hub_store(url):
            with open_input(url, span=(0, None)) as remote:
                return remote.read()
        filesystem, path = _filesystem(url)
        return cast("bytes", filesystem.cat_file(path))


def find_byte_order_mark(data: bytes) -> tuple[bytes, str]:
    """Return the byte order mark at the start of ``data`` and its encoding. Both are empty without one."""
    return next(((mark, name) for mark, name in _BOMS if data.startswith(mark)), (b"", ""))


def decode_text(data: bytes) -> str:
    """Decode text in the encoding of its byte order mark, or else as UTF-8.

    Raises ``UnicodeDecodeError`` for invalid bytes.
    """
    _, encoding = find_byte_order_mark(data)
    return data.decode(encoding or "utf-8").removeprefix("\ufeff")


def read_text(url: str) -> str:
    """Read a text file in UTF-8, or in UTF-16 or UTF-32 with a byte order mark.

    Raises:
        InputError: the file is missing or not readable.
        FormatError: the file is in another encoding.
    """
    data = read_bytes(url)
    try:
        return decode_text(data)
    except UnicodeDecodeError as error:
        raise FormatError(
            "the file is not UTF-8 text", where=url, got=str(error), fix="save it as UTF-8"
        ) from error


def read_range(url: str, start: int, count: int) -> FileRange:
    """Read up to ``count`` bytes of a file from ``start``, which counts from the end if negative.

    On S3 this takes one request.

    Raises:
        InputError: the file is missing or not readable.
    """
    with input_errors(url):
        if store := _s3(url):
            confinement.check_url(url)
            return store.read_range(url, start, count)
        with open_input(url) as file:
            num_bytes = file.seek(0, io.SEEK_END)
            position = file.seek(start if start >= 0 else max(0, num_bytes + start))
            expect(file, position, position + count)
            return FileRange(data=file.read(count), num_bytes=num_bytes)


def read_json(url: str) -> Any:
    """Read and parse a JSON file.

    Raises:
        InputError: the file is missing.
        StorageError: the file is not JSON.
    """
    try:
        return json.loads(read_bytes(url))
    except ValueError as error:
        raise StorageError(
            "one of tokenmill's state files is not valid JSON",
            where=url,
            got=str(error),
            fix="remove the file and run again",
        ) from error


_encode_json = json.JSONEncoder(sort_keys=True, ensure_ascii=False).encode


def dump_json(value: Any, indent: int | None = None) -> bytes:
    """Serialize a value as JSON with sorted keys, so that equal values give equal bytes."""
    if indent is None:
        return _encode_json(value).encode() + b"\n"
    return json.dumps(value, sort_keys=True, ensure_ascii=False, indent=indent).encode() + b"\n"


def open_input(url: str, *, span: tuple[int, int | None] | None = None, version: str = "") -> BinaryIO:
    """Open a file for seekable binary reading.

    Object stores and web servers get no request until the first read, and their failures are not ``OSError``.

    Args:
        url: the file.
        span: the start and end of the bytes that will be read, so that a server can send them in one
            response. An end of None means the end of the file.
        version: the version that the file must have, as in ``FileInfo``. If empty, any version is accepted.

    Raises:
        InputError: the file is missing, not readable, or of another version.
    """
    with input_errors(url):
        path = cached_copy(url) or url
        if is_local(path):
            check_version(path, version)
            return lookup.retried(lookup.open_file, _path_of(path))
        confinement.check_url(url)
        if store := _s3(url):
            reader: RangeReader = store.open(url, version)
        elif server := _web_or_hub_store(url):
            reader = RangeReader(server.file(url), url, version)
        else:
            filesystem, path = _filesystem(url)
            if span is None and not version:
                return cast("BinaryIO", filesystem.open(path, "rb"))
            reader = RangeReader(OpenedFile(filesystem.open(path, "rb"), url), url, version)
    file = cast("BinaryIO", io.BufferedReader(reader))
    if span is not None:
        expect(file, *span)
    return file


def check_version(url: str, version: str) -> None:
    """Raise ``InputChangedError`` if a local file differs from its recorded version.

    This costs one ``stat``, unless a file with a known checksum was touched. A missing file is left to the
    code that opens it, and a remote file is checked with every response.
    """
    if not version or not is_local(url):
        return
    with input_errors(url), contextlib.suppress(FileNotFoundError):
        status = lookup.retried(os.stat, _path_of(url))
        state = FileState.of_local(status)
        if not stat.S_ISREG(status.st_mode) or state.matches(version):
            return
        if not checksum_of(version) or checksum_of(version) != sha256_of(url):
            state.check(url, version)


def expect(file: BinaryIO, start: int, end: int | None) -> None:
    """Hint that a byte range of a file from ``open_input`` will be read next. Local files ignore it."""
    reader = getattr(file, "raw", None)
    if isinstance(reader, RangeReader):
        reader.expect(start, _BEYOND_ANY_END if end is None else end)


def list_files(url: str) -> list[FileInfo]:
    """List the files below a folder, the files that match a glob, or one named file, sorted by URL.

    Hidden files and folders (with a leading dot) below the URL are skipped, including the partial files of
    dead writers. See ``paths`` for the meaning of brackets.
    """
    patterns = [url] if is_web(url) else paths.candidate_globs(url)
    for pattern in patterns:
        root = str(local_path(url)) if is_local(url) else url
        matches = _list_matches(pattern, root)
        if visible := [info for info in matches if not paths.is_hidden(info.url, root)]:
            return sorted(visible, key=lambda info: info.url)
    return []


def _list_matches(url: str, root: str) -> list[FileInfo]:
    """List the files below a folder, the files that match a glob, or one named file, in any order."""
    if is_local(url):
        # Called for its effects: an outage raises, and a stale "not found" on this host is refreshed.
        # Either would otherwise give an empty result.
        exists(url)
        # The partial file of a live writer may be gone before its size is read.
        names = (name for name in paths.files_at(_path_of(url)) if not paths.is_hidden(name, root))
        states = {name: FileState.of_local(os.stat(name)) for name in names}
        return [state.describe(name) for name, state in states.items()]
    if store := _s3(url) or _web_or_hub_store(url):
        return store.find(url)
    filesystem, path = _filesystem(url)
    filesystem.invalidate_cache()
    infos: dict[str, Any] = {}
    roots = filesystem.glob(path) if "*" in path else [path]
    for name in roots:
        infos |= filesystem.find(name, detail=True)
    return [
        FileState(num_bytes=int(info["size"]), tag=tag_of(str(info.get("etag") or ""))).describe(
            filesystem.unstrip_protocol(name)
        )
        for name, info in infos.items()
        if info["type"] == "file"
    ]


def list_partials(url: str) -> list[FileInfo]:
    """List the temporary files of atomic writes below a folder, by live or dead writers, sorted by URL.

    Object stores have none.
    """
    return local.list_partials(_path_of(url)) if is_local(url) else []


def list_names(url: str) -> list[str]:
    """Return the sorted names directly inside a folder. A missing folder has none.

    Hidden names, with a leading dot, are left out for local folders, S3 and models on the Hub.

    Raises:
        StorageError: the file system fails, or denies access to the folder.
    """
    if is_local(url):
        with _storage_errors(url, "list a folder"):
            return sorted(name for name in lookup.list_folder(_path_of(url)) if not name.startswith("."))
    if store := _s3(url):
        return [name for name in store.names(url) if not name.startswith(".")]
    if is_hub_model(url):
        relative_paths = (info.url.partition(f"{url.rstrip('/')}/")[2] for info in list_files(url))
        return sorted({path.partition("/")[0] for path in relative_paths if path})
    filesystem, folder_path = _filesystem(url)
    filesystem.invalidate_cache()
    try:
        return sorted(
            str(name).rstrip("/").rsplit("/", 1)[-1] for name in filesystem.ls(folder_path, detail=False)
        )
    except FileNotFoundError:
        return []


@contextlib.contextmanager
def _storage_errors(url: str, action: str) -> Iterator[None]:
    """Convert an ``OSError`` in the block into a ``StorageError`` that says "could not ``action``"."""
    try:
        yield
    except OSError as error:
        raise StorageError(
            f"could not {action}", where=url, got=f"{type(error).__name__}: {error}", fix=local.fix_of(error)
        ) from error


def make_run_folder(url: str) -> None:
    """Create a local run folder, whose records are private unless the folder is open to its group.

    Raises:
        StorageError: the folder cannot be made or written to.
    """
    if is_local(url):
        with _storage_errors(url, "write to a folder"):
            sharing.make_run_folder(_path_of(url))


def make_folders(path: str) -> None:
    """Create a local folder and its parents, with the permissions of ``make_run_folder``."""
    sharing.make_folders(path)


def write_atomic(url: str, data: bytes, *, durable: bool = True) -> None:
    """Replace a file: readers see the old bytes or the new ones, never a mixture.

    ``durable`` calls fsync; turn it off for advisory files, which may be lost if the machine crashes.

    Raises:
        StorageError: the bytes could not be written; the old file is untouched.
    """
    with _storage_errors(url, "write a file"):
        if store := _s3(url):
            store.write(url, data)
            return
        if not is_local(url):
            filesystem, path = _writable_filesystem(url)
            filesystem.pipe_file(path, data)
            return
        target = _path_of(url)
        os.replace(local.write_partial(target, data, durable), target)
        if durable:
            local.sync_folder(target)


def copy_atomic(source: str, url: str) -> str:
    """Atomically replace ``url`` with a copy of ``source``, block by block, and return its SHA-256."""
    with (
        open_input(source, span=(0, None)) as file,
        OutputFile(url, replaces=True) as output,
        input_errors(source),
    ):
        while block := file.read(1 << 20):
            output.write(block)
    return output.sha256


def publish_once(url: str, data: bytes, *, durable: bool = True, sync_name: bool = True) -> bool:
    """Create a file unless it exists, and return whether this call created it.

    Of several racing writers, exactly one gets True. Local files use ``link(2)``, which refuses an existing
    name on every POSIX file system. Object stores use a conditional PUT (``If-None-Match: *``), and after a
    lost response the stored nonce decides. On stores that ignore the condition (see ``is_exclusive``), two
    racing writers may both get True, and the later write remains.

    Args:
        url: the file.
        data: its content.
        durable: fsync the file. Not needed for advisory files, which may be lost in a crash.
        sync_name: fsync the folder too. Otherwise a crash may lose the file, but never a part of it.
            ``sync_names`` can do this later for a whole folder.

    Raises:
        StorageError: the bytes could not be written.
    """
    with _storage_errors(url, "publish a record"):
        if is_local(url):
            return local.publish(_path_of(url), data, durable, durable and sync_name)
        if store := _s3(url):
            return store.publish(url, data)
        return _publish_remote(url, data)


def sync_names(url: str) -> None:
    """Fsync a local folder, so that the names of its files are durable.

    Raises:
        StorageError: the disk fails.
    """
    if is_local(url):
        with _storage_errors(url, "sync a folder"):
            # `sync_folder` syncs the folder that contains a path, so any file name will do.
            local.sync_folder(os.path.join(_path_of(url), "any"))


def is_exclusive(url: str) -> bool:
    """Whether exactly one of several racing ``publish_once`` calls to this URL wins.

    If not, a writer that seems to have lost must keep its data, since the final record may be its own.
    ``tokenmill gc`` removes the data once no task can publish any more.
    """
    store = _s3(url)
    return store is None or store.is_exclusive(url)


def requests() -> dict[str, int]:
    """Count this process's requests to object stores and web servers.

    The keys are get, put, head, list and delete, and retries for the retries among them.
    """
    counts: Counter[str] = Counter()
    # Ask only the clients that already exist, since asking would create them.
    if s3_of.cache_info().currsize:
        counts.update(s3_of(os.getpid()).client.counts())
    if web_client_of.cache_info().currsize:
        counts.update(web_client_of(os.getpid()).counts())
    return dict(counts)


def list_uploads(url: str) -> list[Upload]:
    """List the unfinished multipart uploads below a folder, sorted by URL. Local folders have none."""
    store = _s3(url)
    return [] if store is None else sorted(store.uploads(url), key=lambda upload: upload.url)


def abort_upload(upload: Upload) -> None:
    """Abort a multipart upload, if it still exists."""
    if store := _s3(upload.url):
        store.abort(upload)


def _publish_remote(url: str, data: bytes) -> bool:
    """Implement ``publish_once`` for an fsspec file system."""
    filesystem, path = _writable_filesystem(url)
    with _memory_lock:
        if filesystem.exists(path):
            return False
        try:
            filesystem.pipe_file(path, data, mode="create")
        except FileExistsError:  # gcsfs retries after a lost response, and finds its own object
            return bool(filesystem.cat_file(path) == data)
    return True


def remove(url: str) -> None:
    """Remove a file if it exists."""
    if is_local(url):
        local.unlink(_path_of(url))
        return
    if store := _s3(url):
        store.remove(url)
        return
    filesystem, path = _filesystem(url)
    with contextlib.suppress(FileNotFoundError):
        filesystem.rm_file(path)


def sha256_of(url: str) -> str:
    """SHA-256 of a file's bytes, in hexadecimal."""
    digest = hashlib.sha256()
    with open_input(url) as file:
        expect(file, 0, None)
        while block := file.read(1 << 20):
            digest.update(block)
    return digest.hexdigest()


_WRITE_BYTES = 1 << 17
"""Larger data is written in parts, so that each part is hashed while it is in the processor's cache.

Linux also puts larger writes into huge pages, which are slow to obtain in a virtual machine.
"""
_EVICTED_BYTES = 1 << 22
"""A file that is kept out of the page cache leaves it in steps of this size."""


class OutputFile(io.RawIOBase):
    """A new file under a private name, which is hashed while it is written.

    Use it as a context manager: an exception in the block removes the file. ``url`` must not be in use,
    unless ``replaces`` is set. The name may then be public: it shows the old file, or none, until the new one
    is complete.
    """

    _partial = ""
    """The hidden name of a local file that replaces ``url`` when it is closed."""

    def __init__(self, url: str, *, replaces: bool = False) -> None:
        self.url = url
        self._replaces = replaces
        self._partial = local.name_partial(_path_of(url)) if replaces and is_local(url) else ""
        self.num_bytes = 0
        self._digest = hashlib.sha256()
        self._is_cached = True
        with _storage_errors(url, "create a file"), contextlib.ExitStack() as on_failure:
            on_failure.callback(super().close)  # else the garbage collector would close a missing file
            if is_local(url):
                path = _path_of(url)
                mode = sharing.choose_mode(path)
                if replaces and os.path.isfile(path):  # a file that the user has made private stays so
                    mode &= os.stat(path).st_mode | stat.S_IRWXU
                descriptor = local.create(self._partial or path, mode)
                self._file: BinaryIO = os.fdopen(descriptor, "wb")
            elif store := _s3(url):
                self._file = cast("BinaryIO", store.create(url))
            else:
                filesystem, remote_path = _writable_filesystem(url)
                self._file = cast("BinaryIO", filesystem.open(remote_path, "wb"))
            on_failure.pop_all()

    def writable(self) -> bool:
        """Return True, since the file is open for writing."""
        return True

    def tell(self) -> int:
        """Return the number of bytes written so far."""
        return self.num_bytes

    def keep_out_of_cache(self) -> None:
        """Evict the bytes of a local file from the page cache while it is written.

        This suits a large copy of a job's input. The disk then works while the task computes, and a few pages
        are reused, where otherwise the copy would displace the input, which may still be needed.
        """
        self._is_cached = not is_local(self.url)

    def write(self, data: Any) -> int:
        """Append bytes.

        Raises:
            StorageError: the bytes could not be written.
        """
        view = memoryview(data)
        size = view.nbytes
        parts: Iterable[Any] = [data]
        if size > _WRITE_BYTES and view.c_contiguous and is_local(self.url):
            flat = view.cast("B")
            # Cut at multiples of the file offset, since Linux then needs fewer and larger pages.
            cuts = range(_WRITE_BYTES - self.num_bytes % _WRITE_BYTES, size, _WRITE_BYTES)
            parts = (flat[start:end] for start, end in itertools.pairwise([0, *cuts, size]))
        with _storage_errors(self.url, "write a file"):
            for part in parts:
                self._file.write(part)
                self._digest.update(part)
                self._advance(memoryview(part).nbytes)
        return size

    def _advance(self, num_bytes: int) -> None:
        """Count written bytes, and evict the file if they complete a step of ``_EVICTED_BYTES``."""
        self.num_bytes += num_bytes
        if not self._is_cached and self.num_bytes % _EVICTED_BYTES < num_bytes:
            system.evict_from_page_cache(self._file.fileno(), self.num_bytes)

    def show(self, *, durable: bool = False) -> None:
        """Flush the written bytes so that readers see them, and fsync them if ``durable``.

        In an object store this does nothing, since a file appears only when it is closed.

        Raises:
            StorageError: the bytes could not be written.
        """
        if not is_local(self.url):
            return
        with _storage_errors(self.url, "write a file"):
            self._file.flush()
            if durable:
                os.fsync(self._file.fileno())

    @property
    def sha256(self) -> str:
        """SHA-256 of the bytes written so far, in hexadecimal."""
        return self._digest.hexdigest()

    def close(self) -> None:
        """Make the written bytes durable, and close the file."""
        if self.closed:
            return
        super().close()
        with _storage_errors(self.url, "close a file"), contextlib.ExitStack() as on_failure:
            if self._partial:
                on_failure.callback(self.discard)
            if is_local(self.url) and not self._file.closed:
                self._file.flush()
                os.fsync(self._file.fileno())
            self._file.close()
            if self._partial:
                os.replace(self._partial, _path_of(self.url))
                local.sync_folder(self._partial)
            on_failure.pop_all()

    def discard(self) -> None:
        """Close and remove the file."""
        super().close()
        if _s3(self.url):
            cast("Any", self._file).discard()  # uploaded parts are not an object yet
            return
        with contextlib.suppress(OSError):
            if is_local(self.url):
                self._file.close()
            elif isinstance(self._file, _buffered_file_class()):
                self._file.discard()  # aborts the upload
                self._file.closed = True  # else the garbage collector would finish it
                if self._replaces:  # the object that was to be replaced must stay
                    return
        with contextlib.suppress(OSError):
            remove(self._partial or self.url)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is None:
            self.close()
        else:
            self.discard()


def create(url: str) -> OutputFile:
    """Open a new private file for writing; see ``OutputFile``."""
    return OutputFile(url)
