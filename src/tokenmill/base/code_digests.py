"""Hash the user code that this process has loaded, so that a later process can detect an edit.

The digests are recorded with runs and with checkpoints that use custom code. A module is hashed by the
contents of its file. A notebook has no file, so classes and functions defined in ``__main__`` are hashed by
their bytecode instead.
"""

import ast
import contextlib
import dis
import functools
import hashlib
import importlib.util
import inspect
import sys
import types
from collections.abc import Iterator
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

from tokenmill.base.imports import list_imports, parse_nodes

MAIN = "__main__"
_CONSTANTS = (str, bytes, int, float, complex, slice, type(None))  # Python 3.14 folds slices too


def class_digests(cls: type) -> dict[str, str]:
    """Return the digests of the code behind a class, by module name.

    For a class defined in ``__main__``, the result also has the class's own digest, under ``__main__.NAME``.
    """
    # Not cached: a notebook can redefine what a class uses without redefining the class.
    main_digests = {f"{MAIN}.{cls.__name__}": main_digest(cls)} if cls.__module__ == MAIN else {}
    return main_digests | module_digests(cls)


@functools.cache  # keep the first result, since this process does not run later edits of a file
def module_digests(cls: type) -> dict[str, str]:
    """Return the file digest of each module that a class depends on, by module name.

    This covers the modules of the class and its bases, and whatever their ``import`` statements name in the
    same packages, even inside a function. tokenmill, torch and the standard library are left out.
    """
    digests: dict[str, str] = {}
    pending_modules = [base.__module__ for base in cls.__mro__]
    packages = {name.partition(".")[0] for name in pending_modules}
    packages -= {MAIN, "tokenmill", "torch", *sys.stdlib_module_names}
    packages |= _list_neighbours(packages)
    while pending_modules:
        name = pending_modules.pop()
        if name in digests or name.partition(".")[0] not in packages:
            continue
        spec = _find_module(name)
        if spec is None:
            continue
        # A module from a run's frozen code runs the file at its loader's path, not the original.
        file = getattr(spec.loader, "path", None) or spec.origin or ""
        # A module without a readable file cannot be compared, and a compiled one has no import statements.
        with contextlib.suppress(OSError):
            source = Path(file).read_bytes()
            digests[name] = hashlib.sha256(source).hexdigest()
            pending_modules += _list_imported_modules(source, spec.parent or "", packages)
    return dict(sorted(digests.items()))


def _list_neighbours(packages: set[str]) -> set[str]:
    """Return the top-level modules in the folder of each single-file module, unless it is installed."""
    neighbours: set[str] = set()
    for spec in map(_find_module, packages):
        if spec is None or spec.origin is None or spec.submodule_search_locations is not None:
            continue
        folder = Path(spec.origin).parent
        if folder.name not in ("site-packages", "dist-packages"):
            neighbours |= {path.stem for path in folder.glob("*.py")}
    return neighbours


def _find_module(name: str) -> ModuleSpec | None:
    """Return the spec of a module, or None if there is no such module. Only its parents are imported."""
    try:
        return importlib.util.find_spec(name)
    except (ImportError, ValueError):
        return None


def _list_imported_modules(source: bytes, parent: str, packages: set[str]) -> Iterator[str]:
    """Yield the modules that a module of the package ``parent`` imports, at least those of ``packages``."""
    for node in parse_nodes(source):
        if isinstance(node, ast.Import):
            yield from list_imports(node, parent)
        if not isinstance(node, ast.ImportFrom) or node.level > len(parent.split(".") if parent else ()):
            continue
        # In ``from package import name``, the name is either a submodule or defined by the package.
        for name in list_imports(node, parent):
            owner = name.rpartition(".")[0]
            if spec := _find_module(owner) if owner.partition(".")[0] in packages else None:
                is_submodule = spec.submodule_search_locations is not None and _find_module(name)
                yield name if is_submodule else owner


def main_digest(value: object) -> str:
    """Return the digest of a class or function that is defined in ``__main__``.

    It covers the constants, functions and classes that the code uses. It ignores line numbers, and the
    contents of global lists and other objects, which may change at run time.
    """
    return hashlib.sha256("\n".join(_describe(value, set())).encode()).hexdigest()


def _describe(value: Any, seen: set[int]) -> Iterator[str]:
    """Yield strings that describe a value identically in every process."""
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
    """Return the components that determine a value's behaviour, such as bytecode and used globals."""
    if isinstance(value, tuple):
        return value
    if isinstance(value, types.CodeType):
        return (value.co_code, value.co_names, value.co_consts)
    if isinstance(value, property):
        return (value.fget, value.fset)
    if inspect.isclass(value):
        # Python adds special attributes of its own, some only once they are used.
        attributes = [
            (name, member)
            for name, member in vars(value).items()
            if callable(member) or not name.startswith("__")
        ]
        return (value.__bases__, *attributes)
    function = inspect.unwrap(value)
    if not inspect.isfunction(function):
        return ()
    used_globals = [function.__globals__.get(name) for name in _global_names(function.__code__)]
    closure_values = []
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the closure variable is not assigned yet
            closure_values.append(cell.cell_contents)
    defaults = (function.__defaults__, *(function.__kwdefaults__ or {}).items())
    return (function.__code__, defaults, *used_globals, *closure_values)


def _global_names(code: types.CodeType) -> Iterator[str]:
    """Yield the names of the globals that some code loads, including its nested functions."""
    yield from (
        instruction.argval
        for instruction in dis.get_instructions(code)
        if instruction.opname == "LOAD_GLOBAL"
    )
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _global_names(constant)
