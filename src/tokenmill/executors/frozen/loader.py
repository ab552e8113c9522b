"""Import code from a run's snapshot. A copy of this file is the ``sitecustomize`` of every snapshot.

Python runs the copy at the start of each process that has the snapshot on ``PYTHONPATH``: on every node of a
multi-node job, and in the children of tasks. ``SnapshotFinder`` serves modules by name, and takes precedence
over the working directory and editable installs. ``_ScriptHook`` serves the files of a script's project by
path. An archive is unpacked to the node's temporary folder at the first import, and serves all later tasks
there.

Any Python program that a task starts runs this file, so it imports little, and nothing of tokenmill.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
import time
import zipimport
from collections.abc import Collection, Mapping, Sequence
from importlib import machinery
from importlib.machinery import FileFinder, ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from types import CodeType

IMAGE_OPTION = "tokenmill_snapshot"
"""Name of the ``python -X`` option that gives the snapshot to a worker whose container has tokenmill."""
PACKAGE_OPTION = "tokenmill_package"
"""Name of the ``python -X`` option with the folder from which the parent process imports tokenmill."""
_LISTING = ".unpacked"
"""File in an unpacked folder that lists the size and name of every file. It is written last."""
_REFRESH_SECONDS = 86_400
"""Age at which unpacked files are marked as used, since nodes remove temporary files after some days."""
_SEARCH_PAUSE_SECONDS = 10.0
"""Pause between two checks of all frozen files, since a compiler may generate thousands of modules."""
_RESUBMIT = "To run a single version of the code, cancel the run and submit it again"
_STANDARD_LIBRARY = os.path.join(os.path.dirname(os.__file__), "")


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
    """Create and return this user's private folder for unpacked code, inside the folder ``parent``.

    This duplicates the rule of ``jit.folders.node_folder``, which cannot be imported before it is
    unpacked.

    Raises:
        OSError: the folder cannot be created, or is not private, so that another user might put code into it.
    """
    folder = os.path.join(parent, f"tokenmill-code-{os.getuid()}")
    os.makedirs(folder, mode=0o700, exist_ok=True)
    status = os.lstat(folder)
    if status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise PermissionError(f"other users have access to {folder}")
    return folder


def unpack(archive: str) -> str:
    """Return the folder on this node that holds an archive's files, unpacking any that are missing.

    Raises:
        SystemExit: the archive cannot be unpacked. An ImportError could be caught, and other code run
            instead.
    """
    name = os.path.basename(archive)[: -len(".zip")]
    # A child process may use the folder from which its parent imports tokenmill.
    parent_folder = str(sys._xoptions.get(PACKAGE_OPTION, ""))
    if os.path.basename(parent_folder) == name and _is_recent(parent_folder):
        # Checking thousands of files again would take a quarter of a small child's startup.
        return parent_folder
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
        f"  got: {'; '.join(errors)}\n  fix: set TMPDIR to a folder with free space; if the archive is "
        "missing or damaged, or is private to another user, tokenmill resume RUN --update-code"
    )


def _is_recent(folder: str) -> bool:
    """Return whether this user unpacked or refreshed the folder within the last day.

    Cleaners of temporary files usually remove only files that are several days old.
    """
    try:
        status = os.stat(os.path.join(folder, _LISTING))
    except OSError:
        return False
    return status.st_uid == os.getuid() and time.time() - status.st_mtime <= _REFRESH_SECONDS


def _is_whole(folder: str) -> bool:
    """Return whether all unpacked files exist with the right size, and mark old files as used.

    A crash or a cleaner of temporary files may have removed some.
    """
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
    """Unpack the missing or incomplete files of an archive, while holding a lock on the folder."""
    import zipfile

    os.makedirs(folder, exist_ok=True)
    with open(f"{folder}.lock", "wb") as lock:
        with contextlib.suppress(OSError):  # without locks, tasks that start together repeat the work
            fcntl.flock(lock, fcntl.LOCK_EX)
        if _is_whole(folder):
            return
        with zipfile.ZipFile(archive) as members:
            infos = members.infolist()
            incomplete = (info for info in infos if _size_of(f"{folder}/{info.filename}") != info.file_size)
            for info in incomplete:
                _write(f"{folder}/{info.filename}", members.read(info), info.external_attr >> 16)
        rows = [os.fsencode(f"{info.file_size} {info.filename}") for info in infos]
        _write(os.path.join(folder, _LISTING), b"\0".join(rows), 0o600)


def _size_of(path: str) -> int | None:
    return os.path.getsize(path) if os.path.isfile(path) else None


def _write(path: str, data: bytes, mode: int) -> None:
    """Write a file atomically, creating its folder if necessary."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    partial = f"{path}.{os.urandom(4).hex()}.partial"
    with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
    os.replace(partial, path)


class _ProjectLoader(SourceFileLoader):
    """Runs the frozen copy of a module, but reads its resources from the folder of the original."""

    original = ""

    def get_resource_reader(self, name: str | None = None) -> object:  # type: ignore[override]
        return SourceFileLoader(self.name, self.original).get_resource_reader(name)


class SnapshotFinder:
    """A ``sys.meta_path`` finder for the modules and packages of one archive.

    The code comes from the archive, but ``__file__`` and ``__path__`` point into the project, as under plain
    sbatch. Files that a module writes next to itself would otherwise be lost with the node's temporary
    folder. They point to the unpacked copy only on a node that lacks the project, as in some containers.

    Args:
        archive: path of the archive.
        places: for each top-level name, the file or folder in the archive, from the archive's root ``/``.
    """

    def __init__(self, archive: str, places: Mapping[str, str]) -> None:
        self._archive = archive
        self._places = places
        self._folder = ""  # the unpacked archive, once a module has been imported from it

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        """Return the spec of a frozen module, or None for other modules, which Python imports as usual."""
        top_name, _, submodule_name = name.partition(".")
        # Python itself finds tokenmill's submodules, through the package's ``__path__``.
        if top_name not in self._places or (submodule_name and top_name == "tokenmill"):
            return None
        self._folder = self._folder or unpack(self._archive)
        if submodule_name:
            return self._find_submodule(name, path or ())

        original = self._places[name]
        is_in_project = name != "tokenmill" and os.path.exists(original)
        if spec := self._load_file(name, original, is_in_project=is_in_project):
            return spec

        # A folder without ``__init__.py`` is a namespace package, which may have installed parts too.
        installed_spec = PathFinder.find_spec(name)
        own_folder = original if is_in_project else self._folder + original
        return _make_namespace(name, [own_folder, *_list_package_folders(installed_spec)])

    def _find_submodule(self, name: str, path: Sequence[str]) -> ModuleSpec | None:
        """Return the spec of a frozen package's submodule, or None if the archive has no such name."""
        stems = [os.path.join(folder, name.rpartition(".")[2]) for folder in path]
        for place in (*stems, *(f"{stem}.py" for stem in stems)):  # a package precedes a module
            if spec := self._load_file(name, place, is_in_project=True):
                return spec

        # What remains is a frozen folder without ``__init__.py``.
        frozen_folders = [stem for stem in stems if os.path.isdir(self._folder + stem)]
        if not frozen_folders:
            return None
        live_spec = PathFinder.find_spec(name, list(path))
        if live_spec and live_spec.origin:  # the frozen folder has only data, and this module was not frozen
            return live_spec
        return _make_namespace(name, [*frozen_folders, *_list_package_folders(live_spec)])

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
    """A ``sys.path_hooks`` entry for a project's files, which are frozen by path and not by name.

    Python calls the hook for each folder that it searches, and for the script that it is about to run, since
    that may be a ZIP file. So the hook also works for the scripts that torchrun, a shell or multiprocessing
    start. It raises ImportError to leave a path to Python.

    Args:
        archive: the path of the archive with the copies.
        files: the paths of the original files.
        snapshot: the path of the snapshot.
    """

    def __init__(self, archive: str, files: Sequence[str], snapshot: str) -> None:
        self._archive = archive
        self._folder = ""
        self.versions = _VersionCheck(self, snapshot)
        self.files = set(files)
        self.folders: set[str] = set()
        # A package is found in the folder above it, and may be below several namespace packages.
        parents = set(map(os.path.dirname, files))
        while parents:
            self.folders |= parents
            parents = set(map(os.path.dirname, parents)) - self.folders

    def __call__(self, path: str) -> _FolderFinder | _MainFinder:
        """Return a finder for a project's folder, or for a frozen script that has changed since."""
        if os.path.abspath(path) in self.folders:
            return _FolderFinder(os.path.abspath(path), self)
        if not path.endswith(".py") or _is_installed_or_frozen(os.path.abspath(path)):
            raise ImportError(path)
        copy = self.find_copy(path)
        if not copy:
            self.versions.check_unfrozen(path)
            raise ImportError(path)
        self.versions.check_script(path, copy)
        if _have_same_content(path, copy):  # Python itself runs a script that nothing has changed
            raise ImportError(path)
        return _MainFinder(path, copy)

    def find_copy(self, path: str) -> str:
        """Return the frozen copy of a file; empty if it has none."""
        original = os.path.abspath(path)
        if original not in self.files:
            original = os.path.realpath(path)
        if original not in self.files:
            return ""
        self._folder = self._folder or unpack(self._archive)
        return self._folder + original

    def redirect_source_loaders(self) -> None:
        """Patch ``SourceFileLoader`` so that it runs the frozen copies too.

        ``spec_from_file_location`` and the finders of editable installs use that loader, and bypass the path
        hooks.
        """
        get_live_code = SourceFileLoader.get_code

        def get_code(loader: SourceFileLoader, fullname: str) -> CodeType | None:
            path = os.fsdecode(loader.path)
            if _is_installed_or_frozen(path):
                return get_live_code(loader, fullname)
            if copy := self.find_copy(path):
                self.versions.check_frozen(path, copy)
                return get_live_code(SourceFileLoader(fullname, copy), fullname)
            self.versions.check_unfrozen(path)
            return get_live_code(loader, fullname)

        SourceFileLoader.get_code = get_code  # type: ignore[method-assign,assignment]


class _VersionCheck:
    """Ends a job that would run a mix of frozen and edited project files."""

    def __init__(self, hook: _ScriptHook, snapshot: str) -> None:
        self._hook = hook
        self._snapshot = snapshot
        self._started_at = time.time()
        self._next_search_at = 0.0
        self._changed_file = ""

    def check_unfrozen(self, path: str) -> None:
        """Exit if an unfrozen file is newer than the snapshot, and a frozen file has changed as well.

        Only then would the job run a mixture of versions that never existed on disk. A file that has appeared
        since this process started is taken for one that the job has generated.
        """
        path = os.path.abspath(path)
        if _is_generated(path, self._hook.folders) or not _has_changed_since(path, self._read_frozen_at()):
            return
        if not _has_changed_since(path, self._started_at) and self._find_changed_file():
            raise SystemExit(
                f"tokenmill: this job would mix old and new code. {path} is not frozen and is newer than the "
                f"submission, whereas {self._changed_file} runs as it was before its last change. {_RESUBMIT}"
            )

    def check_frozen(self, path: str, copy: str) -> None:
        """Exit if the process seems to have written a file whose frozen copy it would now import."""
        if not _has_changed_since(path, self._started_at) or _have_same_content(path, copy):
            return
        if any(_is_quoted(path, _read(self._hook.find_copy(file))) for file in self._hook.files):
            raise SystemExit(
                f"tokenmill: {path} has changed while this job ran, and it would import its frozen copy. "
                "If your script generates this file, delete the file and submit again"
            )

    def check_script(self, path: str, copy: str) -> None:
        """Exit if a script would run a changed file with ``exec`` beside the frozen copy of another one.

        nanoGPT runs its configs in that way.
        """
        source = _read(copy)
        if not (b"exec(open(" in source or b"exec(compile(" in source):
            return
        arguments = {os.path.realpath(word) for word in getattr(sys, "argv", ())[1:]}
        changed = self._list_changed_files()
        executed = [file for file in changed if file in arguments or _is_quoted(file, source)]
        if executed and len(executed) < len(changed):
            raise SystemExit(
                "tokenmill: this job would mix old and new code. Imports get the frozen files, but exec() in "
                f"{path} gets {executed[0]}, which has changed since the submission. {_RESUBMIT}"
            )

    def _read_frozen_at(self) -> float:
        """Return the time at which the snapshot was made."""
        try:
            return os.stat(self._snapshot).st_mtime
        except OSError:  # the run was moved or removed while this process ran
            return self._started_at

    def _find_changed_file(self) -> str:
        """Return a project file that differs from its frozen copy, or "" if none is found."""
        if self._changed_file or time.monotonic() < self._next_search_at:
            return self._changed_file
        self._changed_file = next(iter(self._list_changed_files()), "")
        self._next_search_at = time.monotonic() + _SEARCH_PAUSE_SECONDS
        return self._changed_file

    def _list_changed_files(self) -> list[str]:
        """Return the project files that differ from their frozen copies."""
        frozen_at = self._read_frozen_at()
        paths = sorted(self._hook.files)
        touched = [path for path in paths if _has_changed_since(path, frozen_at) or not os.path.exists(path)]
        return [path for path in touched if not _have_same_content(path, self._hook.find_copy(path))]


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def _is_quoted(path: str, source: bytes) -> bool:
    """Return whether a string in some source code ends with the name of a file."""
    name = os.fsencode(os.path.basename(path))
    return any(start + name + end in source for start in (b'"', b"'", b"/") for end in (b'"', b"'"))


def _has_changed_since(path: str, moment: float) -> bool:
    try:
        return os.stat(path).st_ctime > moment  # `mv` and `rsync -t` keep the mtime
    except OSError:
        return False


def _is_installed_or_frozen(path: str) -> bool:
    is_installed = "/site-packages/" in path or "/dist-packages/" in path
    return is_installed or path.startswith(_STANDARD_LIBRARY) or f"/tokenmill-code-{os.getuid()}/" in path


def _is_generated(path: str, project_folders: Collection[str]) -> bool:
    """Whether a file is in a cache or in a temporary folder, where libraries such as torch write modules."""
    if os.path.dirname(path) in project_folders:
        return False
    folders = path.split("/")[:-1]
    return folders[-1].startswith("tmp") or any(name.startswith((".", "torchinductor_")) for name in folders)


def _have_same_content(path: str, copy: str) -> bool:
    try:
        return _read(path) == _read(copy)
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
        live_spec = super().find_spec(fullname)
        if live_spec and live_spec.origin and isinstance(live_spec.loader, machinery.ExtensionFileLoader):
            self._hook.versions.check_unfrozen(live_spec.origin)
            return live_spec  # Python prefers a compiled module to its source
        stem = os.path.join(self.path, fullname.rpartition(".")[2])
        for original in (f"{stem}/__init__.py", f"{stem}.py"):
            if original in self._hook.files:
                loader = _ProjectLoader(fullname, self._hook.find_copy(original))
                self._hook.versions.check_frozen(original, loader.path)
                loader.original = original
                return spec_from_file_location(fullname, original, loader=loader)
        if live_spec is None and stem in self._hook.folders:  # a namespace package that has been deleted
            return _make_namespace(fullname, [stem])
        return live_spec


class _MainFinder(SourceFileLoader):
    """Finds and loads the ``__main__`` of a script that has been edited or deleted since it was frozen."""

    def __init__(self, original: str, copy: str) -> None:
        super().__init__("__main__", copy)
        self._original = original

    def find_spec(self, fullname: str, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, self, origin=self._original) if fullname == self.name else None

    def get_code(self, fullname: str) -> CodeType:
        # Python has set up __main__ as for a ZIP file. Undo that: a script has no spec, and has its own
        # folder first on sys.path.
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


def _list_package_folders(spec: ModuleSpec | None) -> Sequence[str]:
    """Return the folders of a package, or nothing for None and for a module that is not a package."""
    return (spec and spec.submodule_search_locations) or ()


def import_modules_from(snapshot: str) -> None:
    """Import the user's modules from a snapshot that was not on the path when this process started."""
    if active_snapshot():
        return
    sys.path.append(f"{snapshot}/modules")
    code = zipimport.zipimporter(sys.path[-1]).get_code("sitecustomize")
    exec(code, {"__name__": "snapshot", "__file__": code.co_filename})  # noqa: S102 - the copy of this file


def _start(file: str, package: str, modules: str, places: Mapping[str, str], scripts: Sequence[str]) -> None:
    """Install the import hooks. Each snapshot's copy of this file ends with a call of this function.

    Args:
        file: the path of that copy, inside the snapshot.
        package: the file name of the archive with tokenmill, or "" if there is none.
        modules: the file name of the archive with the user's modules.
        places: the original file or folder of each of the user's top-level modules, by name.
        scripts: the paths of the files that are frozen by path, as part of a project.
    """
    code_folder = file.rpartition("/snapshot-")[0]
    finders = [SnapshotFinder(os.path.join(code_folder, modules), places)]
    if package and IMAGE_OPTION not in sys._xoptions:
        finders.append(SnapshotFinder(os.path.join(code_folder, package), {"tokenmill": "/tokenmill"}))
    sys.meta_path[:0] = finders
    if scripts:
        hook = _ScriptHook(os.path.join(code_folder, modules), scripts, file.rpartition(".zip")[0] + ".zip")
        hook.redirect_source_loaders()
        sys.path_hooks.insert(0, hook)
        sys.path_importer_cache.clear()
    if __name__ != "sitecustomize":
        return
    # Run the installation's or the user's own sitecustomize, which this file shadows.
    shadowed = PathFinder.find_spec(__name__, [path for path in sys.path if not is_snapshot(path)])
    if shadowed and shadowed.loader:
        sys.modules[__name__] = module_from_spec(shadowed)
        shadowed.loader.exec_module(sys.modules[__name__])
