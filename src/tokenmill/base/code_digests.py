"""Digests of the code that this process has loaded, by which a later process notices an edit.

Modules count by their files. A notebook has no file, so what ``__main__`` defines counts by its bytecode.
"""

import contextlib
import dis
import functools
import hashlib
import inspect
import sys
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

__all__ = ["MAIN", "class_digests", "main_digest", "module_digests"]

MAIN = "__main__"
_CONSTANTS = (str, bytes, int, float, complex, slice, type(None))  # Python 3.14 folds slices too


def class_digests(cls: type) -> dict[str, str]:
    """Return ``module_digests``, and for a class in ``__main__`` also its own digest under its name."""
    # Not cached: a notebook can redefine what a class uses without redefining the class.
    own = {f"{MAIN}.{cls.__name__}": main_digest(cls)} if cls.__module__ == MAIN else {}
    return own | module_digests(cls)


@functools.cache  # a file that is edited later is not what this process runs
def module_digests(cls: type) -> dict[str, str]:
    """Return module -> digest, for the modules of a class and what they import from their own packages."""
    digests: dict[str, str] = {}
    waiting = [base.__module__ for base in cls.__mro__]
    packages = {name.partition(".")[0] for name in waiting}
    packages -= {MAIN, "tokenmill", "torch", *sys.stdlib_module_names}
    seen: set[str] = set()
    while waiting:
        name = waiting.pop()
        if name in seen or name.partition(".")[0] not in packages:
            continue
        seen.add(name)
        members = getattr(sys.modules.get(name), "__dict__", {})
        # A frozen module runs the file of its loader, while its __file__ is the original.
        file = getattr(members.get("__loader__"), "path", None) or members.get("__file__") or ""
        with contextlib.suppress(OSError):  # a module without a readable file cannot be compared
            digests[name] = hashlib.sha256(Path(file).read_bytes()).hexdigest()
        for value in members.values():
            if inspect.isclass(value) or inspect.isfunction(value):
                waiting.append(str(value.__module__))
            elif inspect.ismodule(value) and "__path__" not in members:  # a package holds all that was loaded
                waiting.append(value.__name__)
    return dict(sorted(digests.items()))


def main_digest(value: object) -> str:
    """Return the digest of a class or function of ``__main__``, with those and the constants that it uses.

    Line numbers do not count, nor does the content of global lists and other objects, which a run may change.
    """
    return hashlib.sha256("\n".join(_describe(value, set())).encode()).hexdigest()


def _describe(value: Any, seen: set[int]) -> Iterator[str]:
    if isinstance(value, _CONSTANTS):
        yield repr(value)
    elif isinstance(value, frozenset):  # its order differs between processes
        yield from sorted(" ".join(_describe(item, seen)) for item in value)
    elif isinstance(value, types.ModuleType):
        yield value.__name__
    elif isinstance(value, tuple | types.CodeType | staticmethod | classmethod | property):
        for part in _parts(value):
            yield from _describe(part, seen)
    elif inspect.isclass(value) or inspect.isroutine(value):
        module = getattr(value, "__module__", "")
        yield f"{module}.{getattr(value, '__qualname__', '')}"
        if module == MAIN and id(value) not in seen:
            seen.add(id(value))
            yield from _describe(_parts(value), seen)
    else:
        yield type(value).__name__


def _parts(value: Any) -> tuple[Any, ...]:
    """Return what determines the behaviour of a value."""
    if isinstance(value, tuple):
        return value
    if isinstance(value, types.CodeType):
        return (value.co_code, value.co_names, value.co_consts)
    if isinstance(value, property):
        return (value.fget, value.fset)
    if inspect.isclass(value):
        # Python adds special attributes of its own, some only once they are used.
        own = [pair for pair in vars(value).items() if callable(pair[1]) or not pair[0].startswith("__")]
        return (value.__bases__, *own)
    function = inspect.unwrap(value)
    if not inspect.isfunction(function):
        return ()
    used = [function.__globals__.get(name) for name in _global_names(function.__code__)]
    enclosed = []
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # it is not assigned yet
            enclosed.append(cell.cell_contents)
    defaults = (function.__defaults__, *(function.__kwdefaults__ or {}).items())
    return (function.__code__, defaults, *used, *enclosed)


def _global_names(code: types.CodeType) -> Iterator[str]:
    yield from (each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL")
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _global_names(constant)
