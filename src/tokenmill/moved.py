"""Import hook that keeps released names working after they have moved or been renamed.

``tokenmill/__init__.py`` installs the hook. ``moved.txt`` is the table of old and new names. It has three
kinds of rows::

    package.old_module          package.new_module
    package.module:old_name     package.other_module:new_name
    package.module:Class.old    package.module:Class.new

An old name resolves to the same object as the new name, and its module is imported only on use. Old names are
deprecated but raise no warning, because a warning would stop a program that runs with ``-W error``. Type
checkers do not see old names, which keeps them out of our own code. A module that has become a package has a
row for each of its names. A package whose modules have all moved needs no row.

Job identities and stored digests are computed from dotted names, so a move must not change them.
``first_name`` and ``name_in_digests`` map a current name back to the name that they use.

>>> from tokenmill.executors import units
>>> units.__name__
'tokenmill.html.units'
"""

import functools
import importlib
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

with open(os.path.join(os.path.dirname(__file__), "moved.txt"), encoding="utf-8") as _table:
    _ROWS = [[f"tokenmill.{name}" for name in line.split()] for line in _table if line[0].isalpha()]

MODULES: Mapping[str, str] = {old: new for old, new in _ROWS if ":" not in old}
"""The new name of each module that has moved, by its old name."""
_FOLDERS = {old.rpartition(".")[0] for old in MODULES} - {"tokenmill"}
"""The packages that modules have moved out of. Some of them no longer exist."""
_FIRST_MOVE_SINCE_DIGESTS = "tokenmill.system"
"""The row of ``moved.txt`` with the first move that was made after digests began to be stored.

Stored digests use the new names of the rows above this row, and the old names of all other rows. Add new
moves below it. A row for a name that the old module only imported, and did not define, belongs above it.
"""
_DIGESTED_AS_PARENT = ("tokenmill.config.yaml_values", "tokenmill.checkpoint.tensor_files")
"""The modules that appear in stored digests under the name of their parent package."""


def _current(module: str) -> str:
    """Return the current name of a module, following all its moves."""
    return _current(MODULES[module]) if module in MODULES else module


def _names_by_module() -> dict[str, dict[str, tuple[str, str]]]:
    """Build ``NAMES`` from the table's rows for single names, with all modules under their current names."""
    names: dict[str, dict[str, tuple[str, str]]] = {}
    for old, new in _ROWS:
        if ":" in old:
            module, name = old.split(":")
            new_module, new_name = new.split(":")
            names.setdefault(_current(module), {})[name] = _current(new_module), new_name
    return names


NAMES: Mapping[str, Mapping[str, tuple[str, str]]] = _names_by_module()
"""For each module, the names that were moved out of it or renamed, with their new module and name."""
MOVED = {module: {name: new[0] for name, new in names.items()} for module, names in NAMES.items()}
"""Like ``NAMES``, but with only the new module of each name.

Deprecated: use ``tokenmill.moved.NAMES``.
"""


@functools.cache
def first_name(entry: str) -> str:
    """Return the dotted name under which an entry function was first released.

    Job identities use this name, so they do not change when the function moves.
    """
    module, _, function = entry.rpartition(".")
    for old, new in _ROWS:
        if new in (module, f"{module}:{function}"):
            return first_name(old.replace(":", ".") if ":" in old else f"{old}.{function}")
    return entry


@functools.cache
def name_in_digests(module: str, name: str = "") -> tuple[str, str]:
    """Return the module and name that represent a member of tokenmill in the digest of a user's object.

    A move must not change the pair, or a stored ``tokenmill.map`` would lose its results.
    """
    first_row = [old for old, _ in _ROWS].index(_FIRST_MOVE_SINCE_DIGESTS)
    old_names = {new: old for old, new in _ROWS[first_row:]}
    if f"{module}:{name}" in old_names:
        return name_in_digests(*old_names[f"{module}:{name}"].split(":"))
    if module in old_names:
        return name_in_digests(old_names[module], name)
    if module in _DIGESTED_AS_PARENT:
        return module.rpartition(".")[0], name
    return module, name


def current_name(dotted: str) -> str:
    """Return the current dotted name of a module, or of a name in a module.

    A name that never moved is returned unchanged.

    >>> current_name("tokenmill.executors.driver_lock.Reign")
    'tokenmill.executors.control.driver_lock.DriverLock'
    """
    if dotted in MODULES:
        return _current(dotted)
    module, _, name = dotted.rpartition(".")
    module = _current(module)
    while name in NAMES.get(module, {}):
        module, name = NAMES[module][name]
    return f"{module}.{name}" if module else name


def names_of(module: str) -> Callable[[str], Any]:
    """Build a module-level ``__getattr__`` that finds the module's moved names in their new modules."""
    module = _current(module)

    def find(name: str) -> Any:
        if name == "__all__":  # for ``import *``
            names = [*vars(sys.modules[module]), *NAMES[module]]
            return [name for name in names if name.isidentifier() and not name.startswith("_")]
        if name not in NAMES[module]:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        new_module, new_name = NAMES[module][name]
        return getattr(importlib.import_module(new_module), new_name)

    return find


class _Loader(SourceFileLoader):
    """Loader for the modules in ``moved.txt``.

    A module that has moved or was split up has no file of its own to load.
    """

    def get_code(self, fullname: str) -> CodeType | None:
        if self.name not in MODULES:
            return super().get_code(fullname)
        run = f"import runpy; runpy.run_module({_current(self.name)!r}, run_name='__main__', alter_sys=True)"
        return compile(run, self.name, "exec")  # for ``python -m`` with the old name

    def exec_module(self, module: ModuleType) -> None:
        if self.name in MODULES:
            # The old name becomes an alias of the new module.
            sys.modules[self.name] = importlib.import_module(MODULES[self.name])
            return

        # The module itself has not moved, but some of its names have. Load it, and then add the old names.
        if self.path:
            super().exec_module(module)
        if "__all__" in vars(module):  # ``import *`` keeps giving the names that have left
            old_names = filter(str.isidentifier, NAMES[self.name])
            vars(module)["__all__"] = [*vars(module)["__all__"], *old_names]
        vars(module)["__getattr__"] = names_of(self.name)
        # Add each renamed method (a row "Class.old Class.new") to its class under the old name too.
        for old, (_, new) in NAMES[self.name].items():
            if "." in old:
                class_name, method = new.split(".")
                cls = getattr(module, class_name)
                owner = next(base for base in cls.__mro__ if method in vars(base))
                setattr(cls, old.split(".")[1], vars(owner)[method])


class Finder:
    """The ``sys.meta_path`` finder for the modules and packages that ``moved.txt`` mentions."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, _: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec of a module in the table, and None for any other."""
        if name not in MODULES and name not in NAMES:
            # A package whose modules have all moved is gone from disk, so provide an empty one.
            if name in _FOLDERS and PathFinder.find_spec(name, path) is None:
                return ModuleSpec(name, None, is_package=True)
            return None
        spec = None if name in MODULES else PathFinder.find_spec(name, path)
        if spec is None:
            spec = ModuleSpec(name, None, is_package=name in _FOLDERS and name not in MODULES)
        spec.loader = _Loader(name, spec.origin or "")
        return spec
