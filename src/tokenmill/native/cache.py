"""Compiled Numba kernels on disk: one file for each, named by all that its code depends on.

    MODULE.KERNEL-SOURCES-VARIANT.nbc     SOURCES: every file with kernels; VARIANT: types, CPU, versions

Numba's own cache does not do for a cluster. It is found by the path of the source, so a copy of the package
compiles everything again. It ignores the files of the kernels that a kernel calls, so it can run stale code.
And processes that write its index at once can give one file's name to the code of two CPUs. Here no path
enters a name, and a file appears whole, so any number of nodes can share a folder without locks.
"""

import contextlib
import functools
import hashlib
import importlib
import inspect
import os
import pickle
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from tokenmill.native import pending
from tokenmill.native.folders import PACKAGE, KernelFolders, is_copy, kernel_folders

__all__ = ["KernelFiles", "digest_of", "is_stored", "own_folders", "remove_stale"]

_DIGEST_FILE = "kernels"
_DECORATORS = (b"@compiled", b"@intrinsic", b"@_instructions")
_NAME_CHARS = 16
_preloaded: dict[str, bytes] = {}
"""The files that ``preload_kernels`` has read, by their names."""


class KernelFiles:
    """The stored variants of one kernel, with the methods that Numba's dispatcher calls on its cache."""

    def __init__(self, numba: Any, function: Callable[..., Any]) -> None:
        self._numba = numba
        self._function = function
        self._source = Path(inspect.getfile(function)).absolute()

    @functools.cached_property
    def _place(self) -> tuple[str, KernelFolders]:
        """Digest of the sources, and the folders. A custom kernel may call those beside it, and ours."""
        if self._source.is_relative_to(PACKAGE):
            return _own_digest(), own_folders()
        digest = _hash(_own_digest() + _digest_beside(self._source.parent))
        return digest, kernel_folders(digest, self._source.parent)

    @property
    def cache_path(self) -> str:
        """Folder into which kernels are written."""
        return str(self._place[1].writable[0])

    def _name(self, sig: Any, codegen: Any) -> str:
        function = self._function
        cells = self._numba.core.serialize.dumps([cell.cell_contents for cell in function.__closure__ or ()])
        types = [(str(kind), repr(kind)) for kind in getattr(sig, "args", sig)]
        versions = (self._numba.__version__, sys.implementation.cache_tag, sys.modules["numpy"].__version__)
        source = (function.__code__.co_firstlineno, _digest_of_file(self._source), cells)
        # Without these, NUMBA_BOUNDSCHECK=1 would load unchecked code, and leave slow code to later runs.
        settings = (bool(self._numba.config.BOUNDSCHECK), repr(self._numba.config.OPT))
        variant = _hash(repr((types, codegen.magic_tuple(), versions, source, settings)))
        return f"{function.__module__}.{function.__name__}-{self._place[0]}-{variant}.nbc"

    def load_overload(self, sig: Any, target_context: Any) -> Any:
        """The kernel compiled for a signature; None if no folder has a sound file of it."""
        target_context.refresh()
        name = self._name(sig, target_context.codegen())
        for folder in self._place[1].searched:
            with contextlib.suppress(OSError):
                data = _preloaded.pop(name, b"") or (folder / name).read_bytes()
                checksum, payload = data[:32], data[32:]
                if hashlib.sha256(payload).digest() == checksum:  # a node that crashes leaves empty files
                    parts = pickle.loads(payload)  # noqa: S301 - from the installation or the user's folders
                    return self._numba.core.compiler.CompileResult._rebuild(target_context, *parts)
        return None

    def save_overload(self, sig: Any, data: Any) -> None:
        """Write a compiled kernel into the first folder that has room."""
        if data.library.has_dynamic_globals or data.lifted:  # it holds addresses of this process
            return
        payload = self._numba.core.serialize.dumps(data._reduce())
        for folder in self._place[1].writable:
            with contextlib.suppress(OSError):
                _write(folder / self._name(sig, data.codegen), hashlib.sha256(payload).digest() + payload)
                return

    def flush(self) -> None:
        """Nothing to forget: a name never gets other code."""


def own_folders() -> KernelFolders:
    """Folders of tokenmill's kernels."""
    return kernel_folders(_own_digest(), PACKAGE)


def preload_kernels() -> None:
    """Start Numba and read the stored kernels of the imported modules, for the forks of this process."""
    if not pending.has_kernels():
        return
    pending.make_all()
    importlib.import_module("numba.core.entrypoints").init_all()
    importlib.import_module("numba.core.registry").cpu_target.target_context.refresh()
    for folder in own_folders().searched:
        for path in folder.glob(f"*-{_own_digest()}-*.nbc"):
            module = sys.modules.get(path.name.partition("-")[0].rpartition(".")[0])
            if module is not None and path.name not in _preloaded:
                _digest_of_file(Path(inspect.getfile(module)).absolute())
                _preloaded[path.name] = path.read_bytes()


def is_stored(kernels: Iterable[str]) -> bool:
    """Whether each of tokenmill's kernels with these dotted names is stored, for some types and CPU."""
    files = (path for folder in own_folders().searched for path in folder.glob(f"*-{_own_digest()}-*.nbc"))
    return set(kernels) <= {path.name.partition("-")[0] for path in files}


@functools.cache
def _own_digest() -> str:
    digest = digest_of(PACKAGE)
    if not is_copy():
        _remove_unless(PACKAGE, digest)
    return digest[:_NAME_CHARS]


@functools.cache
def remove_stale(folder: Path) -> bool:
    """Clear the compiled code below a package's folder if its sources changed; True if any was removed.

    Checks once per process. Concurrent calls are safe: removed code is compiled again. A read-only folder is
    left alone.
    """
    return _remove_unless(folder, digest_of(folder))


def _remove_unless(folder: Path, digest: str) -> bool:
    stamp = folder / "__pycache__" / _DIGEST_FILE
    with contextlib.suppress(OSError):
        if stamp.read_text() == digest:
            return False
    stale = [path for path in folder.rglob("__pycache__/*.nb[ic]") if digest[:_NAME_CHARS] not in path.name]
    removed = [path for path in stale if _remove(path)]
    with contextlib.suppress(OSError):
        _write(stamp, digest.encode())
    return bool(removed)


def digest_of(folder: Path) -> str:
    """Digest of the sources below a folder that hold kernels."""
    return _digest_of_sources(folder, folder.rglob("*.py"))


@functools.cache
def _digest_beside(folder: Path) -> str:
    return _digest_of_sources(folder, filter(lambda path: os.access(path, os.R_OK), folder.glob("*.py")))


def _digest_of_sources(folder: Path, paths: Iterable[Path]) -> str:
    digest = hashlib.sha256()
    for path in sorted(paths):
        data = path.read_bytes()
        if any(decorator in data for decorator in _DECORATORS):
            digest.update(str(path.relative_to(folder)).encode() + b"\0" + data + b"\0")
    return digest.hexdigest()


@functools.cache
def _digest_of_file(path: Path) -> str:
    """Digest of a source file; for code without one, a text that no other process has."""
    return hashlib.sha256(path.read_bytes() if path.is_file() else os.urandom(16)).hexdigest()


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:_NAME_CHARS]


def _remove(path: Path) -> bool:
    try:
        path.unlink()
    except OSError:
        return False
    return True


def _write(path: Path, data: bytes) -> None:
    """Write a file whole or not at all; the umask decides who else may read it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{os.urandom(8).hex()}.partial")
    try:
        partial.write_bytes(data)
        partial.replace(path)
    finally:
        _remove(partial)
