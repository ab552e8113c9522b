"""Find the installed packages that a mapped function or command uses.

``api.map_changes`` refuses to reuse results after one of these packages has changed its version.
"""

import contextlib
import importlib.metadata
import os
import re
from collections.abc import Iterable
from pathlib import Path

from tokenmill.executors.frozen.archives import MAX_DATA_BYTES

__all__: list[str] = []

_IMPORT = re.compile(rb"^[ \t]*(?:from[ \t]+(\w+)|import[ \t]+([\w., ]+))", re.MULTILINE)
_PACKAGE_NAME = re.compile(r"[\w.-]+")


def find_used_packages(modules: Iterable[str], files: Iterable[str]) -> set[str]:
    """Return the packages of some modules and of the imports in some files, with all that they require.

    The names are spelled as in ``installed_versions``.
    """
    top_modules = {module.partition(".")[0] for module in (*modules, *_list_imports(files))}
    packages_by_module = importlib.metadata.packages_distributions()
    pending = [package for module in top_modules for package in packages_by_module.get(module, ())]
    used = set()
    while pending:
        package = re.sub(r"[_.]+", "-", pending.pop()).lower()
        if package not in used and package != "tokenmill":  # every mapped command refers to tokenmill
            used.add(package)
            pending += _list_requirements(package)
    return used


def _list_imports(files: Iterable[str]) -> list[str]:
    modules = []
    for path in files:
        with contextlib.suppress(OSError):
            if os.path.getsize(path) > MAX_DATA_BYTES:  # a larger file is a compiled program
                continue
            for source, names in _IMPORT.findall(Path(path).read_bytes()):
                modules += (source or names).decode().replace(",", " ").split()
    return modules


def _list_requirements(package: str) -> list[str]:
    """Return the packages that a package requires, without those of its extras."""
    try:
        requirements = importlib.metadata.requires(package) or []
    except importlib.metadata.PackageNotFoundError:  # it is required only on another platform
        return []
    matches = (_PACKAGE_NAME.match(text) for text in requirements if "extra" not in text.partition(";")[2])
    return [match[0] for match in matches if match]
