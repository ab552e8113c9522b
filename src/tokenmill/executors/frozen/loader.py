"""Imports from a snapshot. A copy of this file is the ``sitecustomize`` of every snapshot.

Python runs it at the start of each process that has the snapshot on ``PYTHONPATH``: on every node of a gang,
and in the children of tasks. Its finder precedes the working directory and editable installs. An archive is
unpacked to the node's temporary folder at the first import from it, and serves all later tasks there.

Any Python program that a task starts runs this file, so it imports little, and nothing of tokenmill.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
import time
import zipimport
from collections.abc import Mapping, Sequence
from importlib import machinery
from importlib.machinery import FileFinder, ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from types import CodeType

__all__ = [
    "IMAGE_OPTION",
    "SnapshotFinder",
    "active_snapshot",
    "import_modules_from",
    "is_snapshot",
    "local_folder",
    "unpack",
]

IMAGE_OPTION = "tokenmill_snapshot"
"""``python -X tokenmill_snapshot=PATH``: the worker of a container, whose image has tokenmill."""
PACKAGE_OPTION = "tokenmill_package"
"""``python -X tokenmill_package=FOLDER``: where the parent process imports tokenmill from."""
_LISTING = ".unpacked"
_REFRESH_SECONDS = 86_400
"""Age at which unpacked files are marked as used, since nodes remove temporary files after some days."""


def is_snapshot(path: str) -> bool:
    """Whether an entry of ``PYTHONPATH`` is a snapshot.

    >>> is_snapshot("/runs/a/code/snapshot-0123.zip/modules"), is_snapshot("/home/me/code")
    (True, False)
    """
    name = path.rpartition("/code/")[2]
    return name.startswith("snapshot-") and name.endswith((".zip", ".zip/modules"))


def active_snapshot() -> str:
    """Path of the snapshot that this process imports from; empty if there is none."""
    return next((path.rpartition(".zip")[0] + ".zip" for path in sys.path if is_snapshot(path)), "")


def local_folder(parent: str) -> str:
    """Return this user's private folder for unpacked code in a temporary folder.

    The rule is that of ``native.folders.node_folder``, which cannot be imported before it is unpacked.

    Raises:
        OSError: it cannot be made, or it is not private, so that another user might put code into it.
    """
    folder = os.path.join(parent, f"tokenmill-code-{os.getuid()}")
    os.makedirs(folder, mode=0o700, exist_ok=True)
    status = os.lstat(folder)
    if status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise PermissionError(f"other users have access to {folder}")
    return folder


def unpack(archive: str) -> str:
    """Return the folder on this node that holds an archive's files; missing ones are unpacked.

    Raises:
        SystemExit: that is impossible. An ImportError could be caught, and other code be run in its place.
    """
    name = os.path.basename(archive)[: -len(".zip")]
    inherited = str(sys._xoptions.get(PACKAGE_OPTION, ""))
    if os.path.basename(inherited) == name and _is_recent(inherited):
        return inherited  # to check thousands of files again would take a quarter of a small child's start
    import tempfile

    errors = []
    for parent in (tempfile.gettempdir(), "/dev/shm"):  # noqa: S108 - local_folder checks the owner
        try:
            folder = os.path.join(local_folder(parent), name)
            if not _is_whole(folder):
                _extract(archive, folder)
            return folder
        except Exception as error:  # a damaged archive raises errors of many classes
            errors.append(f"{parent}: {error}")
    raise SystemExit(
        f"tokenmill: the frozen code cannot be unpacked on {os.uname().nodename}\n  where: {archive}\n"
        f"  got: {'; '.join(errors)}\n  fix: set TMPDIR to a folder with room; if the archive is missing or "
        "damaged, or is private to another user, tokenmill resume RUN --update-code"
    )


def _is_recent(folder: str) -> bool:
    """Whether this user's unpacked files are too young for a cleaner of temporary files."""
    try:
        status = os.stat(os.path.join(folder, _LISTING))
    except OSError:
        return False
    return status.st_uid == os.getuid() and time.time() - status.st_mtime <= _REFRESH_SECONDS


def _is_whole(folder: str) -> bool:
    """Whether all files are there in full: a crash or a cleaner of temporary files may have taken some."""
    listing = os.path.join(folder, _LISTING)
    try:
        with open(listing, "rb") as file:
            rows = [row.split(b" ", 1) for row in file.read().split(b"\0")]
        is_old = time.time() - os.stat(listing).st_mtime > _REFRESH_SECONDS
        for size, name in rows:
            path = f"{folder}/{os.fsdecode(name)}"
            status = os.stat(path)
            if status.st_size != int(size):
                return False
            if is_old:
                os.utime(path, ns=(time.time_ns(), status.st_mtime_ns))
        if is_old:
            os.utime(listing)
    except (OSError, ValueError):
        return False
    return True


def _extract(archive: str, folder: str) -> None:
    import zipfile

    os.makedirs(folder, exist_ok=True)
    with open(f"{folder}.lock", "wb") as lock:
        with contextlib.suppress(OSError):  # without locks, tasks that start together repeat the work
            fcntl.flock(lock, fcntl.LOCK_EX)
        if _is_whole(folder):
            return
        with zipfile.ZipFile(archive) as members:
            infos = members.infolist()
            for info in (one for one in infos if _size_of(f"{folder}/{one.filename}") != one.file_size):
                _write(f"{folder}/{info.filename}", members.read(info), info.external_attr >> 16)
        rows = [os.fsencode(f"{info.file_size} {info.filename}") for info in infos]
        _write(os.path.join(folder, _LISTING), b"\0".join(rows), 0o600)


def _size_of(path: str) -> int | None:
    return os.path.getsize(path) if os.path.isfile(path) else None


def _write(path: str, data: bytes, mode: int) -> None:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    partial = f"{path}.{os.urandom(4).hex()}.partial"
    with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
    os.replace(partial, path)


class _ProjectLoader(SourceFileLoader):
    """Runs the frozen copy of a module, whose resources are the files beside its original."""

    original = ""

    def get_resource_reader(self, name: str | None = None) -> object:  # type: ignore[override]
        return SourceFileLoader(self.name, self.original).get_resource_reader(name)


class SnapshotFinder:
    """Entry of ``sys.meta_path`` for the modules and packages of one archive.

    The code comes from the archive, but ``__file__`` and ``__path__`` are those of the project, as under
    sbatch. What a module writes beside itself would otherwise be lost with the node's temporary folder.
    Only on a node that lacks the project, as in some containers, they name the node's copy.

    Args:
        archive: its path.
        places: top-level name -> the file or folder in the archive, from its root ``/``.
        linked: has no effect; it stays for the programs that pass it.
    """

    def __init__(self, archive: str, places: Mapping[str, str], linked: Sequence[str] = ()) -> None:
        self._archive = archive
        self._places = places
        self._folder = ""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        """Return the spec of a frozen module; None for any other, which Python then reads in place."""
        top, _, rest = name.partition(".")
        if top not in self._places or (rest and top == "tokenmill"):
            return None
        self._folder = self._folder or unpack(self._archive)
        if rest:
            return self._find_submodule(name, path or ())
        place = self._places[name]
        is_in_project = name != "tokenmill" and os.path.exists(place)
        if spec := self._load_file(name, place, is_in_project=is_in_project):
            return spec
        others = PathFinder.find_spec(name)  # a namespace package may have installed parts too
        own = place if is_in_project else self._folder + place
        return _make_namespace(name, [own, *((others and others.submodule_search_locations) or ())])

    def _find_submodule(self, name: str, path: Sequence[str]) -> ModuleSpec | None:
        places = [os.path.join(folder, name.rpartition(".")[2]) for folder in path]
        for place in (*places, *(f"{place}.py" for place in places)):
            if spec := self._load_file(name, place, is_in_project=True):
                return spec
        frozen = [place for place in places if os.path.isdir(self._folder + place)]
        if not frozen:
            return None
        live = PathFinder.find_spec(name, list(path))
        if live and live.origin:  # the frozen folder has only data, and this module was not frozen
            return live
        return _make_namespace(name, [*frozen, *((live and live.submodule_search_locations) or ())])

    def _load_file(self, name: str, place: str, *, is_in_project: bool) -> ModuleSpec | None:
        """Return the spec of a frozen file or of a package with ``__init__.py``; None if there is neither."""
        original = place if place.endswith(".py") else os.path.join(place, "__init__.py")
        copy = self._folder + original
        if not os.path.isfile(copy):
            return None
        if not is_in_project:
            return spec_from_file_location(name, copy)
        loader = _ProjectLoader(name, copy)
        loader.original = original
        return spec_from_file_location(name, original, loader=loader)


class _ScriptHook:
    """Entry of ``sys.path_hooks`` for the files of script jobs, which are frozen by path and not by name.

    Python calls it for each folder that it searches, and for the script that it is to run, since that may be
    a ZIP file. So it also works for the scripts that torchrun, a shell or multiprocessing start.
    """

    def __init__(self, archive: str, files: Sequence[str]) -> None:
        self._archive = archive
        self._folder = ""
        self.files = set(files)
        self.folders = set(map(os.path.dirname, files))
        self.folders |= set(map(os.path.dirname, self.folders))  # a package is found in the folder above it

    def __call__(self, path: str) -> _FolderFinder | _MainFinder:
        if os.path.abspath(path) in self.folders:
            return _FolderFinder(os.path.abspath(path), self)
        if path.endswith(".py") and os.path.realpath(path) in self.files:
            copy = self.find_copy(os.path.realpath(path))
            if not _have_same_content(path, copy):  # Python itself runs a script that nothing has changed
                return _MainFinder(path, copy)
        raise ImportError(path)

    def find_copy(self, path: str) -> str:
        self._folder = self._folder or unpack(self._archive)
        return self._folder + path


def _have_same_content(path: str, copy: str) -> bool:
    try:
        with open(path, "rb") as one, open(copy, "rb") as other:
            return one.read() == other.read()
    except OSError:
        return False


class _FolderFinder(FileFinder):
    """Finds the modules of one folder, and prefers their frozen copies."""

    def __init__(self, folder: str, hook: _ScriptHook) -> None:
        super().__init__(
            folder,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )
        self._hook = hook

    def find_spec(self, fullname: str, target: object = None) -> ModuleSpec | None:
        place = os.path.join(self.path, fullname.rpartition(".")[2])
        for original in (f"{place}/__init__.py", f"{place}.py"):
            if original in self._hook.files:
                loader = _ProjectLoader(fullname, self._hook.find_copy(original))
                loader.original = original
                return spec_from_file_location(fullname, original, loader=loader)
        return super().find_spec(fullname)


class _MainFinder(SourceFileLoader):
    """Finds and loads the ``__main__`` of a script that has been edited or deleted since it was frozen."""

    def __init__(self, original: str, copy: str) -> None:
        super().__init__("__main__", copy)
        self._original = original

    def find_spec(self, fullname: str, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, self, origin=self._original) if fullname == self.name else None

    def get_code(self, fullname: str) -> CodeType:
        # Python has prepared for a ZIP file. A script has no spec, and has its own folder on the path.
        folder = os.path.dirname(os.path.realpath(self._original))
        source = (
            f"__spec__ = __package__ = None; __import__('sys').path[0] = {folder!a}; "
            "exec(compile(__loader__.get_data(__loader__.path), __loader__.path, 'exec'))"
        )
        return compile(source, "<frozen script>", "exec", dont_inherit=True)


def _make_namespace(name: str, folders: Sequence[str]) -> ModuleSpec:
    spec = ModuleSpec(name, None, is_package=True)
    spec.submodule_search_locations = list(dict.fromkeys(folders))
    return spec


def import_modules_from(snapshot: str) -> None:
    """Import the user's modules from a snapshot, also if it was not on the path when this process began."""
    if active_snapshot():
        return
    sys.path.append(f"{snapshot}/modules")
    code = zipimport.zipimporter(sys.path[-1]).get_code("sitecustomize")
    exec(code, {"__name__": "snapshot", "__file__": code.co_filename})  # noqa: S102 - the copy of this file


def _start(file: str, package: str, modules: str, places: Mapping[str, str], scripts: Sequence[str]) -> None:
    """Install the finders; each snapshot's copy of this file ends with a call."""
    folder = file.rpartition("/snapshot-")[0]
    finders = [SnapshotFinder(os.path.join(folder, modules), places)]
    if package and IMAGE_OPTION not in sys._xoptions:
        finders.append(SnapshotFinder(os.path.join(folder, package), {"tokenmill": "/tokenmill"}))
    sys.meta_path[:0] = finders
    if scripts:
        sys.path_hooks.insert(0, _ScriptHook(os.path.join(folder, modules), scripts))
        sys.path_importer_cache.clear()
    if __name__ != "sitecustomize":
        return
    hidden = PathFinder.find_spec(__name__, [path for path in sys.path if not is_snapshot(path)])
    if hidden and hidden.loader:  # that of the installation or the user, which Python would have run
        sys.modules[__name__] = module_from_spec(hidden)
        hidden.loader.exec_module(sys.modules[__name__])
