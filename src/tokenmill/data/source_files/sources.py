"""Read the files of one repository: a commit of a git checkout, a plain folder, or an archive.

The code reader gets its files from here. Repositories are untrusted input, so nothing is unpacked into the
file system, no link is followed, and no program or hook of a repository is run.
"""

import lzma
import os
import posixpath
import re
import stat
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import zstandard

from tokenmill.base.extras import optional
from tokenmill.data.formats.members import MAX_ZSTD_WINDOW_BYTES
from tokenmill.data.source_files.sizes import check_member_size, read_blob_size
from tokenmill.run_folder.listing.repositories import is_checkout, list_git_errors

MAX_FILES = 1_000_000
MAX_UNPACKED_BYTES = 20_000_000_000
"""Limits for one repository. They stop an archive or git tree that is crafted to expand endlessly."""
_MAX_HEADER_BYTES = 1 << 20
_MAX_PATH_CHARACTERS = 4096
"""The path limit of Linux. It is needed because all paths of a repository are held in memory."""
_SUBMODULE = 0o160000
"""The file mode that git gives to a submodule."""
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_METADATA_FOLDERS = frozenset((".git", ".hg", ".svn", "__MACOSX"))
_ARCHIVE_ERRORS = (
    *(tarfile.TarError, zipfile.BadZipFile, zlib.error, lzma.LZMAError, zstandard.ZstdError),
    # zipfile raises RuntimeError for a password or an unknown compression method.
    *(EOFError, ValueError, RuntimeError),
)
_REMOTE = re.compile(
    r"(?:[a-z+]+://)?(?:[^/]*@)?([\w-]+(?:\.[\w-]+)+)(?::\d+(?=/))?[:/]/?([^?#]+?)(?:\.git)?/?"
)
"""Matches a git remote in URL or scp form. Group 1 is the host, and group 2 the path without ".git"."""


class UnreadableRepositoryError(Exception):
    """A repository cannot be read completely. The arguments are a one-word reason and a detail message."""


@dataclass(frozen=True)
class RepositoryFile:
    """A file with its bytes, or with the reason why they were not read."""

    path: str
    data: bytes = b""
    excluded: str = ""


class _BoundedHeader(tarfile.TarInfo):
    """A tar member that limits the size of extended headers, which tarfile would read whole."""

    def _proc_member(self, archive: tarfile.TarFile) -> Any:  # tarfile's hook for subclasses
        # These types are GNU long names and pax headers.
        if self.type in (b"L", b"K", b"x", b"X", b"g") and self.size > _MAX_HEADER_BYTES:
            raise ValueError(f"a tar header is too large: {self.size:,} bytes")
        return super()._proc_member(archive)  # type: ignore[misc]  # typeshed leaves it out


class Repository:
    """Reads the files of one repository, within limits on their number and size.

    Attributes:
        url: the web address of a checkout's remote ``origin``. It is set while the files are read.
        revision: the commit of a checkout. It is also set while the files are read.
    """

    def __init__(self, max_file_bytes: int) -> None:
        self._max_file_bytes = max_file_bytes
        self._num_files = 0
        self._num_bytes = 0
        self.url = ""
        self.revision = ""

    def read_folder(self, folder: str, commit: str = "") -> Iterator[RepositoryFile]:
        """Yield the committed files of a git checkout, or the files of a plain folder.

        A checkout is read at ``commit`` if it has that commit, and otherwise at HEAD. Folders such as ``.hg``
        and ``.svn`` are left out of a plain folder.
        """
        return self._read_commit(folder, commit) if is_checkout(folder) else self._read_tree(folder)

    def read_archive(self, file: BinaryIO) -> Iterator[RepositoryFile]:
        """Yield the files of a zip or tar archive, whose format is detected from its first bytes."""
        head = file.read(4)
        file.seek(0)
        try:
            if head in (b"PK\x03\x04", b"PK\x05\x06"):  # a zip file with members, or an empty one
                files = self._read_zip(file)
            else:
                files = self._read_tar(file, is_zstd=head == _ZSTD_MAGIC)
            yield from (member for member in files if _METADATA_FOLDERS.isdisjoint(member.path.split("/")))
        except (*_ARCHIVE_ERRORS, OSError) as error:
            # An errno means that the file system failed. The errors of gzip and bzip2 have none.
            if isinstance(error, OSError) and error.errno:
                raise
            raise UnreadableRepositoryError("damaged", f"{type(error).__name__}: {error}") from error

    def _take(
        self, name: str, size: int, read: Callable[[], bytes] | None, exclusion_reason: str = "link"
    ) -> RepositoryFile:
        """Count a file against the repository's limits, and read it unless it is too large.

        If ``read`` is None, the file is excluded with ``exclusion_reason``.
        """
        self._num_files += 1
        self._num_bytes += size
        if len(name) > _MAX_PATH_CHARACTERS:
            raise UnreadableRepositoryError("damaged", f"a path is too long: {len(name):,} characters")
        if self._num_files > MAX_FILES or self._num_bytes > MAX_UNPACKED_BYTES:
            limits = f"more than {MAX_FILES:,} files or {MAX_UNPACKED_BYTES:,} bytes"
            raise UnreadableRepositoryError("repository_too_large", limits)
        # Normalizing the name below a root folder removes any ".." that would lead outside the repository.
        path = posixpath.normpath("/" + printable(name).replace("\\", "/")).lstrip("/")
        if read is None:
            return RepositoryFile(path, excluded=exclusion_reason)
        if size > self._max_file_bytes:
            return RepositoryFile(path, excluded="too_large")
        return RepositoryFile(path, read())

    def _read_zip(self, file: BinaryIO) -> Iterator[RepositoryFile]:
        def read(member: zipfile.ZipInfo) -> bytes:
            check_member_size(archive, member)
            with archive.open(member) as opened:
                return opened.read(member.file_size + 1)  # a limit, since the declared size may be a lie

        with zipfile.ZipFile(file) as archive:
            for member in archive.infolist():
                if not member.is_dir():
                    is_link = stat.S_ISLNK(member.external_attr >> 16)  # the high bits hold the Unix mode
                    yield self._take(
                        member.filename, member.file_size, None if is_link else partial(read, member)
                    )

    def _read_tar(self, file: BinaryIO, *, is_zstd: bool) -> Iterator[RepositoryFile]:
        if is_zstd:
            decompressor = zstandard.ZstdDecompressor(max_window_size=MAX_ZSTD_WINDOW_BYTES)
            stream = decompressor.stream_reader(file, read_across_frames=True, closefd=False)
            archive = tarfile.open(fileobj=stream, mode="r|", encoding="utf-8", tarinfo=_BoundedHeader)  # noqa: SIM115
        else:
            archive = tarfile.open(fileobj=file, mode="r:*", encoding="utf-8", tarinfo=_BoundedHeader)  # noqa: SIM115
        with archive:
            while member := archive.next():
                archive.members.clear()  # type: ignore[attr-defined]  # tarfile would keep every header
                opened = archive.extractfile(member) if member.isreg() else None
                repository_file = self._take(member.name, member.size, opened.read if opened else None)
                if not member.isdir():  # folders count towards the limit too
                    yield repository_file
            # tarfile treats a damaged or missing header as the end of the archive. A real end has a second
            # block of zeros. Reading on also makes the decompressor verify its checksum.
            trailer = archive.fileobj.read(1 << 20)
            if not trailer or trailer.strip(b"\0"):
                raise EOFError("the archive lacks its end marker")

    def _read_tree(self, root: str) -> Iterator[RepositoryFile]:
        def refuse(error: OSError) -> None:
            raise error

        try:
            for folder, subfolders, names in os.walk(root, onerror=refuse):
                # ``os.walk`` lists a link to a folder among the folders, but does not follow it.
                links = [name for name in subfolders if os.path.islink(os.path.join(folder, name))]
                subfolders[:] = [name for name in subfolders if name not in _METADATA_FOLDERS]
                for path in (Path(folder, name) for name in (*names, *links)):
                    status = path.lstat()
                    read = path.read_bytes if stat.S_ISREG(status.st_mode) else None
                    yield self._take(str(path.relative_to(root)), status.st_size, read)
        except PermissionError as error:
            raise UnreadableRepositoryError("no_permission", str(error)) from error

    def _read_commit(self, folder: str, commit: str) -> Iterator[RepositoryFile]:
        git = optional("dulwich.repo", "reading git checkouts", "code")
        try:
            with git.Repo(folder) as repository:
                yield from self._read_head(repository, commit.encode())
        except list_git_errors() as error:
            detail = f"{type(error).__name__}: {error}; run `git fsck` for details"
            raise UnreadableRepositoryError("damaged", detail) from error

    def _read_head(self, repository: Any, commit: bytes) -> Iterator[RepositoryFile]:
        """Yield the files of ``commit``, or those of HEAD if the repository lacks that commit."""
        if b"HEAD" not in repository.refs or repository.refs.follow(b"HEAD")[1] is None:
            raise UnreadableRepositoryError(
                "no_commit", "the checkout has no commit, and only committed files are read"
            )
        revision = commit if commit and commit in repository.object_store else repository.head()
        self.revision = revision.decode()
        self.url = find_web_address(_read_origin(repository))

        store = repository.object_store
        list_entries = optional("dulwich.object_store", "reading git checkouts", "code").iter_tree_contents
        for entry in list_entries(store, repository[revision].tree):
            name = entry.path.decode(errors="surrogateescape")
            if stat.S_ISREG(entry.mode):
                size = read_blob_size(store, entry.sha)
                data = store.get_raw(entry.sha)[1] if size <= self._max_file_bytes else b""
                # The size is 0 for an object of another store, and is then known only after reading it.
                yield self._take(name, max(size, len(data)), partial(bytes, data))
            else:
                yield self._take(name, 0, None, "submodule" if entry.mode == _SUBMODULE else "link")


def _read_origin(repository: Any) -> str:
    """Return the first URL of a dulwich repository's remote ``origin``, or "" if it has none."""
    config = repository.get_config()
    section = (b"remote", b"origin")
    urls = config.get_multivar(section, b"url") if config.has_section(section) else ()
    first_url: bytes = next(iter(urls), b"")
    return first_url.decode(errors="replace")


def find_web_address(remote: str) -> str:
    """Return the https address of a git remote without credentials, or "" if it is a local path.

    >>> find_web_address("git@example.org:team/tool.git"), find_web_address("https://me:pw@example.org/a/b/")
    ('https://example.org/team/tool', 'https://example.org/a/b')
    """
    match = _REMOTE.fullmatch(remote) if ":" in remote and len(remote) < 2000 else None
    return f"https://{match[1]}/{match[2]}" if match else ""


def printable(name: str) -> str:
    """Percent-encode the control characters and the non-UTF-8 bytes in a file name."""
    return re.sub("[\0-\x1f\udc80-\udcff]", lambda match: f"%{ord(match[0]) & 0xFF:02X}", name)
