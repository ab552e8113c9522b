"""Precompiles the kernels of a recipe in parallel while its first tasks start.

    names in a recipe ──> sections of signatures.txt ──> kernels that are not on disk ──> a child for each

``signatures.txt`` has a section for every entry or kind of block, with the kernels that it calls in order::

    [gopher_quality]
    tokenmill.data.filters.gopher_quality.count_marks(readonly(uint8[::1]), uint8[::1])

``tools/kernel_signatures`` writes it. A missing or needless line costs time and never changes a result.
"""

import atexit
import contextlib
import fcntl
import functools
import importlib
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

from tokenmill import system
from tokenmill.child_python import python_command
from tokenmill.native import optional
from tokenmill.native.cache import is_stored, own_folders
from tokenmill.native.compiling import ForkingCache, start_child

__all__ = ["compile_ahead", "needs_compiling"]

SIGNATURES = Path(__file__).with_name("signatures.txt")
_MAX_CHILDREN = 8
"""A child takes about 250 MB."""


def compile_ahead(recipe: object, *, is_here: bool = True, wait: bool = False) -> None:
    """Start compiling a recipe's uncached kernels in the background, with a notice on stderr.

    Args:
        recipe: entries and configs of its jobs, in mappings and sequences.
        is_here: whether tasks run on this machine; if not, they compile what they need themselves.
        wait: return only when all are compiled.
    """
    if not needs_compiling(recipe):
        return
    if not is_here:
        print("kernels are compiled by the first tasks, which takes some minutes once", file=sys.stderr)
        return
    command = python_command("-m", __name__, *sorted(set(_texts(recipe)) & sections().keys()))
    # a new session, so that Ctrl-C reaches only this process, which then terminates the child
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)
    atexit.register(process.terminate)
    if wait:
        _relay(process)
        return
    threading.Thread(target=_relay, args=[process], name="compile-ahead", daemon=True).start()


def needs_compiling(recipe: object) -> bool:
    """Return whether some kernels of a recipe, given as for ``compile_ahead``, are not on disk."""
    kernels = [signature.partition("(")[0] for signature in signatures(set(_texts(recipe)))]
    return bool(kernels) and not is_stored(kernels)  # an exact check would need to import Numba


def _texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | Sequence):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _texts(part)


def _relay(process: subprocess.Popen[str]) -> None:
    """Print the child's output through this process, whose stderr may be a live progress display."""
    with process:
        for line in process.stdout or ():
            print(line, end="", file=sys.stderr, flush=True)


@functools.cache
def sections() -> dict[str, list[str]]:
    """Name of an entry or kind of block -> its kernels with types."""
    by_section: dict[str, list[str]] = {}
    for line in SIGNATURES.read_text().splitlines():
        if line.startswith("["):
            kernels = by_section[line[1:-1]] = []
        elif line:
            kernels.append(line)
    return by_section


def signatures(names: set[str]) -> list[str]:
    """Kernels of some sections, each once."""
    return list(dict.fromkeys(line for name, lines in sections().items() if name in names for line in lines))


def main(names: Sequence[str]) -> None:
    """Compile the missing kernels of some sections, unless another process is already doing so."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            file = stack.enter_context((own_folders().writable[0] / "ahead.lock").open("w"))
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return
        wanted = [kernel_and_types(line) for line in signatures(set(names))]
        if not all(isinstance(getattr(kernel, "_cache", None), ForkingCache) for kernel, _ in wanted):
            return  # nothing would be stored
        missing = [(kernel, types) for kernel, types in wanted if kernel._cache.find(types) is None]
        _compile([functools.partial(kernel.compile, types) for kernel, types in missing])


def _compile(calls: Sequence[Callable[[], object]]) -> None:
    """Run each callable in a child process, one for each core at a time; without fork, run it here."""
    at_once = min(system.count_cores(), _MAX_CHILDREN)
    if calls:
        print(
            f"compiling kernels, once for this machine: {len(calls)} to compile; later runs start faster",
            flush=True,
        )
    started = 0
    for done, call in enumerate(calls):
        while system.CAN_FORK and started < min(done + at_once, len(calls)):
            start_child(calls[started])
            started += 1
        if system.CAN_FORK:
            os.wait()
        else:
            call()


def kernel_and_types(signature: str) -> tuple[Any, tuple[Any, ...]]:
    """A kernel and the types of its arguments."""
    path, _, types = signature.partition("(")
    module, _, name = path.rpartition(".")
    imported = importlib.import_module(module)
    return getattr(imported, name), eval(f"({types[:-1]},)", _names(imported))  # noqa: S307 - a file of this package


def _names(module: ModuleType) -> dict[str, Any]:
    """Names that signatures of a module's kernels may use: Numba's types, and the module's named tuples."""
    types = optional("numba", "compiling kernels").types
    tuples = {
        name: functools.partial(_tuple, types, value)
        for name, value in vars(module).items()
        if isinstance(value, type) and issubclass(value, tuple)
    }
    return {**vars(types), "bool": types.boolean, "readonly": _readonly, **tuples}


def _tuple(types: ModuleType, kind: type, *parts: Any) -> Any:
    return types.BaseTuple.from_types(parts, kind)


def _readonly(array: Any) -> Any:
    return array.copy(readonly=True)


def signature_of(kernel: Any, types: Sequence[Any]) -> str:
    """Format a kernel and its argument types as a line of ``signatures.txt``."""
    return f"{kernel.__module__}.{kernel.__qualname__}({', '.join(map(_format_type, types))})"


def _format_type(kind: Any) -> str:
    if hasattr(kind, "instance_class"):
        return f"{kind.instance_class.__name__}({', '.join(map(_format_type, kind.types))})"
    if not hasattr(kind, "mutable") or not hasattr(kind, "layout"):
        return str(kind)
    text = f"{kind.dtype}[{':, ' * (kind.ndim - 1)}{'::1' if kind.layout == 'C' else ':'}]"
    return text if kind.mutable else f"readonly({text})"


if __name__ == "__main__":
    main(sys.argv[1:])
