"""Pack source files and their cached bytecode into a zip archive that is named after its content.

``frozen.snapshot`` uses these archives to store tokenmill and the user's modules in a run folder. This module
also limits an archive's permissions, so that it does not expose files that were private.
"""

import hashlib
import importlib.util
import io
import marshal
import os
import stat
import struct
import sys
import zipfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

import tokenmill

PACKAGE = Path(tokenmill.__file__).parent
MAX_DATA_BYTES = 1 << 20
"""Size above which a file among the user's modules or the configs counts as data, and is not frozen."""
_UNCHECKED_HASH = struct.pack("<I", 1)
"""The ``.pyc`` flags for bytecode that Python loads without checking its source (PEP 552)."""


@dataclass(frozen=True, kw_only=True)
class SourceFile:
    """A file's content, read once so that its digest and its frozen copy agree even during an edit."""

    path: str
    data: bytes
    digest: str
    status: os.stat_result


def read_source(path: str) -> SourceFile:
    """Read a source file, with its digest and its status.

    Raises:
        OSError: it cannot be read.
    """
    with open(path, "rb") as file:
        status = os.fstat(file.fileno())  # first: an edit during the read then shows as a later change
        data = file.read()
    return SourceFile(path=path, data=data, digest=hashlib.sha256(data).hexdigest()[:16], status=status)


def is_private(status: os.stat_result) -> bool:
    """Whether only its owner may read a file."""
    return not status.st_mode & (stat.S_IRGRP | stat.S_IROTH)


def allowed_mode(files: Iterable[SourceFile]) -> int:
    """Return the most permissive mode for an archive that exposes none of its files to more users."""
    mode = 0o666
    for file in files:
        if is_private(file.status):
            return 0o600
        if not file.status.st_mode & stat.S_IROTH:
            mode = 0o660
    return mode


def allowed_mode_by_folders(paths: Iterable[str], destination: str) -> int:
    """Return the most permissive mode for copies of files, given the access to the originals' folders.

    Args:
        paths: the original files. Symbolic links are followed.
        destination: the folder of the copies. It and the folders above it protect the copies too.
    """
    target = Path(destination).resolve()
    folders = {folder for path in paths for folder in Path(os.path.realpath(path)).parents}
    mode = 0o666
    for folder in folders.difference([target, *target.parents]):
        try:
            status = folder.stat()
            if status.st_mode & stat.S_IXOTH:  # everyone may enter this folder
                continue
            is_open_to_same_group = status.st_mode & stat.S_IXGRP and status.st_gid == target.stat().st_gid
            if not is_open_to_same_group:
                return 0o600
        except OSError:  # the folder was just moved, so its permissions are unknown
            return 0o600
        mode = 0o660
    return mode


def tokenmill_files() -> dict[str, SourceFile]:
    """Return the files of this tokenmill by their names in an archive, as an installation holds them."""
    files = {}
    for folder, folders, names in os.walk(PACKAGE, followlinks=True):  # a checkout links its configs
        folders[:] = [name for name in folders if name != "__pycache__" and not name.startswith(".")]
        for path in filter(_belongs_to_package, (os.path.join(folder, name) for name in names)):
            files["tokenmill" + path.removeprefix(str(PACKAGE))] = read_source(path)
    return files


def _belongs_to_package(path: str) -> bool:
    """Return whether a file belongs to tokenmill, unlike editor files and large data among the configs."""
    if os.path.basename(path).startswith((".", "#")) or path.endswith("~") or not os.path.isfile(path):
        return False
    return not path.startswith(f"{PACKAGE}/configs/") or os.path.getsize(path) <= MAX_DATA_BYTES


def archive_name(kind: str, files: Mapping[str, SourceFile]) -> str:
    """Return the name of an archive, which depends only on ``kind`` and the files' names and content."""
    listing = "\0".join(f"{name}\0{files[name].digest}" for name in sorted(files))
    return f"{kind}-{hashlib.sha256(os.fsencode(listing)).hexdigest()[:16]}.zip"


def pack(files: Mapping[str, SourceFile]) -> bytes:
    """Return a zip archive of the files, with bytecode for the modules that are cached or imported.

    Compiling all modules would take seconds, so each node compiles the remaining modules once, on demand.
    """
    imported_paths = {
        vars(module).get("__file__") for module in list(sys.modules.values()) if type(module) is ModuleType
    }
    members = {name: file.data for name, file in files.items()}
    for name, file in files.items():
        if not name.endswith(".py"):
            continue
        bytecode = _read_bytecode(file)
        if not bytecode and file.path in imported_paths:
            bytecode = _compile(file)
        if bytecode:
            header = importlib.util.MAGIC_NUMBER + _UNCHECKED_HASH + importlib.util.source_hash(file.data)
            folder, _, _ = name.rpartition("/")
            pyc_name = os.path.basename(importlib.util.cache_from_source(name))
            members[f"{folder}/__pycache__/{pyc_name}"] = header + bytecode
    programs = frozenset(name for name, file in files.items() if file.status.st_mode & stat.S_IXUSR)
    return zip_of(members, programs)


def zip_of(members: Mapping[str, bytes], programs: frozenset[str] = frozenset()) -> bytes:
    """Return a zip archive; ``programs`` names the members that can be executed."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name in sorted(members):
            info = zipfile.ZipInfo(name)
            info.external_attr = (0o755 if name in programs else 0o644) << 16  # where zip stores the mode
            archive.writestr(info, members[name], zipfile.ZIP_DEFLATED, compresslevel=1)
    return buffer.getvalue()


def _read_bytecode(file: SourceFile) -> bytes:
    """Return Python's cached bytecode for a source file, or b"" unless it surely matches the content."""
    try:
        with open(importlib.util.cache_from_source(file.path), "rb") as cached:
            written_ns = os.fstat(cached.fileno()).st_mtime_ns
            data = cached.read()
    except OSError:
        return b""
    # The 16-byte header of a ``.pyc`` file has the magic number, flags, and the source's mtime and size.
    stamp = struct.pack("<III", 0, int(file.status.st_mtime) & 0xFFFFFFFF, len(file.data))
    # The stamp's mtime has whole seconds, so it misses an edit in the same second that keeps the size.
    if data[:16] != importlib.util.MAGIC_NUMBER + stamp or written_ns <= file.status.st_mtime_ns:
        return b""
    return data[16:]


def _compile(file: SourceFile) -> bytes:
    """Return the marshalled bytecode of a source file, or b"" if the file does not compile."""
    try:
        return marshal.dumps(compile(file.data, file.path, "exec", dont_inherit=True))
    except (SyntaxError, ValueError):  # it was edited after its import; the task reports the line
        return b""
