"""The disk cache of compiled Numba kernels, with one file per kernel, named by all its dependencies.

    MODULE.KERNEL-VERSION-VARIANT.nbc     VERSION: see ``dependencies``; VARIANT: types, CPU, libraries

``jit.compiled`` installs this cache on each kernel, because Numba's own cache is not suitable for a
cluster. That cache is found by the path of the source, so a copy of the package compiles everything again. It
ignores the files of the kernels that a kernel calls, so it can run stale code. And processes that write its
index at once can give one file name to the code of two CPUs. Here no path is part of a name, and a file is
written atomically, so any number of nodes can share a folder without locks.
"""

import contextlib
import functools
import hashlib
import importlib
import inspect
import itertools
import logging
import os
import pickle
import pkgutil
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from tokenmill.base.internals import warn_of_fallback
from tokenmill.base.jit import claims, dependencies, pending, stale
from tokenmill.base.jit.compiling import wait_for_other
from tokenmill.base.jit.dependencies import Description, UnknownDependencyError, hash_text
from tokenmill.base.jit.folders import PACKAGE, KernelFolders, kernel_folders

_FORMAT = "v2"
_COMPILER = hash_text(Path(__file__).with_name("__init__.py").read_text("utf-8"))
"""The digest of the module that passes options to Numba."""
_SETTINGS = ("BOUNDSCHECK", "OPT", "LOOP_VECTORIZE", "SLP_VECTORIZE", "DEBUGINFO_DEFAULT", "USING_SVML")
"""The Numba settings that are part of a file's name.

Without them, NUMBA_BOUNDSCHECK=1 would load unchecked code, and would leave slow code to later runs.
"""
_RUNTIME_PREFIXES = ("NRT_", "nrt_", "_nrt_")
_RECURSION_PREFIX = ".numba.unresolved"
"""The prefix of the pointers by which recursive kernels call each other.

Numba leaves them null in loaded code, so such kernels are not stored.
"""
_preloaded: dict[str, bytes] = {}
"""The files that ``preload_kernels`` has read, by their names."""
_log = logging.getLogger("tokenmill.base.jit")


class KernelFiles:
    """The stored variants of one kernel, with the methods that Numba's dispatcher calls on its cache."""

    def __init__(self, numba: Any, function: Callable[..., Any]) -> None:
        self._numba = numba
        self._function = function

    @functools.cached_property
    def _folders(self) -> KernelFolders:
        source = Path(inspect.getfile(self._function)).absolute()
        return kernel_folders(_FORMAT, PACKAGE if source.is_relative_to(PACKAGE) else source.parent)

    @property
    def cache_path(self) -> str:
        """Folder into which kernels are written."""
        return str(self._folders.writable[0])

    def _name(self, sig: Any, codegen: Any) -> str:
        """Return the name of the kernel's file for a signature, or "" if the kernel cannot be stored."""
        function = self._function
        try:
            digest = dependencies.freeze_kernel(function)
            types = [dependencies.describe_type(kind) for kind in getattr(sig, "args", sig)]
        except UnknownDependencyError as error:
            _warn_once(f"the kernel {function.__qualname__} is compiled in every process, since {error}")
            return ""
        versions = [sys.modules[name].__version__ for name in ("numba", "llvmlite", "numpy")]
        settings = [repr(getattr(self._numba.config, name, None) or 0) for name in _SETTINGS]
        # Kernels that one factory makes must not replace each other's files.
        closure = digest if function.__closure__ else ""
        variant = (types, codegen.magic_tuple(), versions, sys.implementation.cache_tag, settings, closure)
        return f"{_name_version(function, digest)}-{hash_text(repr(variant))}.nbc"

    def read(self, sig: Any, target_context: Any) -> bytes:
        """Return the stored payload for a signature, or empty bytes if no folder has an intact file."""
        name = self._name(sig, target_context.codegen())
        if name in _preloaded:
            return _preloaded[name]
        payloads = (_read(folder / name) for folder in self._folders.searched if name)
        return next(filter(None, payloads), b"")

    def locate(self, sig: Any, target_context: Any) -> Path:
        """Return the file into which the kernel for a signature is written."""
        return self._folders.writable[0] / (self._name(sig, target_context.codegen()) or "none")

    def claim(self, sig: Any, target_context: Any) -> bool:
        """Claim a signature, so that other processes wait for its kernel instead of compiling it too.

        Returns False if the kernel is already stored, or another process has the claim.
        """
        return not self.read(sig, target_context) and claims.claim(self.locate(sig, target_context))

    def start_compiler(self, target_context: Any) -> None:
        """Initialise Numba's compiler now, so that each child that compiles need not import it again."""
        target_context.refresh()
        # Symbols differ only by this counter, which every process starts at 1. Start it at a random number,
        # or two kernels of the same name, as a factory or a notebook makes them, would be linked as one.
        self._numba.core.bytecode.FunctionIdentity._unique_ids = itertools.count(
            int.from_bytes(os.urandom(6))
        )

    def load_overload(self, sig: Any, target_context: Any) -> Any:
        """Load the kernel for a signature, or return None if no folder has an intact file.

        If another process is compiling the kernel ahead, this waits for it.
        """
        payload = self.read(sig, target_context)
        if not payload:
            path = self.locate(sig, target_context)
            if claims.is_claimed(path):
                wait_for_other(functools.partial(claims.wait_for_claim, path))
                payload = self.read(sig, target_context)
        if not payload:
            self.start_compiler(target_context)
            return None
        symbols, parts = pickle.loads(payload)  # noqa: S301 - from the installation or the user's folders
        _provide(symbols, target_context)
        try:
            return self._numba.core.compiler.CompileResult._rebuild(target_context, *parts)
        except TypeError:  # its parameters may change along with ``_reduce``, so only a call can check them
            warn_of_fallback("numba.core.compiler.CompileResult")
            self.start_compiler(target_context)
            return None

    def save_overload(self, sig: Any, data: Any) -> None:
        """Write a compiled kernel into the first folder that has room."""
        name = self._name(sig, data.codegen)
        has_addresses = data.library.has_dynamic_globals or data.lifted  # valid only in this process
        if has_addresses or not name:
            return
        symbols = _list_symbols(data.library)
        if any(symbol.startswith(_RECURSION_PREFIX) for symbol in symbols):
            return
        parts = [_detach(part, self._numba) for part in data._reduce()]
        payload = self._numba.core.serialize.dumps((symbols, parts))
        for folder in self._folders.writable:
            with contextlib.suppress(OSError):
                _write(folder / name, hashlib.sha256(payload).digest() + payload)
                stale.remove_replaced(folder / name)
                stale.remove_unused(folder)
                return

    def flush(self) -> None:
        """Do nothing. A file name never gets other code, so there is nothing to invalidate."""


def _detach(part: Any, numba: Any) -> Any:
    """Return a part of a compiled kernel in which Numba's own helpers no longer refer to their modules.

    Otherwise loading would import those modules of the compiler for their globals, which only object mode
    reads.
    """
    if type(part) is tuple:
        return tuple(_detach(item, numba) for item in part)
    is_environment = isinstance(part, numba.core.environment.Environment)
    if not is_environment or not part.globals.get("__name__", "").startswith("numba."):
        return part
    detached = type(part)(vars(numba))
    detached.env_name = part.env_name
    detached.consts[:] = part.consts
    return detached


def _list_symbols(library: Any) -> list[str]:
    """Return the functions and variables that compiled code expects from the process."""
    module = library._get_module_for_linking()
    names = [symbol.name for symbol in (*module.functions, *module.global_variables) if symbol.is_declaration]
    return [name for name in names if not name.startswith("llvm.")]


def _provide(symbols: list[str], target_context: Any) -> None:
    """Initialise only as much of Numba as is needed to define ``symbols``.

    Starting its whole compiler takes a second, and imports SciPy.
    """
    other_symbols = [name for name in symbols if not name.startswith(_RUNTIME_PREFIXES)]
    address_of_symbol = importlib.import_module("llvmlite.binding").address_of_symbol
    needs_runtime = other_symbols != symbols
    if not all(map(address_of_symbol, other_symbols)):  # some symbol is not defined yet
        target_context.refresh()
    elif needs_runtime:
        importlib.import_module("numba.core.runtime").rtsys.initialize(target_context)


def own_folders() -> KernelFolders:
    """Return the cache folders for tokenmill's own kernels."""
    return kernel_folders(_FORMAT, PACKAGE)


def start_numba() -> None:
    """Initialise Numba as the first kernel call would, so that forks of this process need not."""
    pending.make_all()
    importlib.import_module("numba.core.entrypoints").init_all()  # looks for installed extensions
    importlib.import_module("numpy.ma")  # Numba imports it to find the type of the first array
    _provide(["NRT_Free"], importlib.import_module("numba.core.registry").cpu_target.target_context)


def preload_kernels() -> None:
    """Start Numba and read the stored kernels of all imported modules, so that forks inherit them."""
    if not pending.has_kernels():
        return
    start_numba()
    known: dict[Any, Description] = {}
    for path in list_files():
        # A file's name is MODULE.KERNEL-VERSION-VARIANT.nbc.
        kernel, _, _ = path.name.partition("-")
        module, _, _ = kernel.rpartition(".")
        if path.name in _preloaded or module not in sys.modules:
            continue
        kernel_and_version, _, _ = path.name.rpartition("-")
        if kernel_and_version != _find_version(kernel, known):
            continue
        if payload := _read(path):
            _preloaded[path.name] = payload


def is_stored(kernels: Iterable[str]) -> bool:
    """Return whether each named kernel's current version is stored, for any types and any CPU."""
    versions = {path.name.rpartition("-")[0] for path in list_files()}
    known: dict[Any, Description] = {}
    return all(versions and _find_version(kernel, known) in versions for kernel in kernels)


def list_files() -> list[Path]:
    """Return the files of tokenmill's kernels, of all versions."""
    return [path for folder in own_folders().searched for path in folder.glob("tokenmill.*.nbc")]


def _find_version(kernel: str, known: dict[Any, Description]) -> str:
    """Return the prefix of a kernel's file names, given its dotted name, or "" if it cannot be stored."""
    module, _, name = kernel.rpartition(".")
    try:
        function = pkgutil.resolve_name(f"{module}:{name}").py_func
        return _name_version(function, dependencies.digest_kernel(function, known))
    except (AttributeError, ValueError, UnknownDependencyError):
        return ""


def _name_version(function: Callable[..., Any], digest: str) -> str:
    return f"{function.__module__}.{function.__name__}-{hash_text(_FORMAT + _COMPILER + digest)}"


@functools.cache
def _warn_once(text: str) -> None:
    _log.warning("warning: %s", text)


def _read(path: Path) -> bytes:
    """Return a file's payload, or empty bytes if it is missing or damaged, as after a node's crash."""
    try:
        with path.open("rb") as file:
            checksum = file.read(32)
            payload = file.read()
            stale.note_use(path, os.fstat(file.fileno()).st_mtime)
    except OSError:
        return b""
    return payload if hashlib.sha256(payload).digest() == checksum else b""


def _write(path: Path, data: bytes) -> None:
    """Write a file atomically. The umask decides who else may read it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{os.urandom(8).hex()}.partial")
    try:
        partial.write_bytes(data)
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)
