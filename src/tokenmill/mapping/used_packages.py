"""Find the installed packages that a mapped function or command uses.

``api.map_changes`` refuses to reuse results after one of these packages has changed its version.
"""

import contextlib
import importlib.metadata
import os
import re
from collections.abc import Iterable
from pathlib import Path

from tokenmill.base.imports import list_imports, parse_nodes
from tokenmill.executors.frozen.archives import MAX_DATA_BYTES

_PACKAGE_NAME = re.compile(r"[\w.-]+")


def find_used_packages(modules: Iterable[str], files: Iterable[str]) -> set[str]:
    """Return the packages of some modules and of the imports in some files, with all that they require.

    The names are spelled as in ``installed_versions``.
    """
    top_modules = {module.partition(".")[0] for module in (*modules, *_read_imports(files))}
    packages_by_module = importlib.metadata.packages_distributions()
    pending = [package for module in top_modules for package in packages_by_module.get(module, ())]
    used = set()
    while pending:
        package = re.sub(r"[_.]+", "-", pending.pop()).lower()
        if package not in used and package != "tokenmill":  # every mapped command refers to tokenmill
            used.add(package)
            pending += _list_requirements(package)
    return used


def _read_imports(files: Iterable[str]) -> list[str]:
    modules = []
    for path in files:
        with contextlib.suppress(OSError):
            if os.path.getsize(path) > MAX_DATA_BYTES:  # a larger file is a compiled program
                continue
            source = Path(path).read_bytes()
            # A shell script may hold lines of Python.
            lines = (line.strip() for line in source.splitlines() if b"import " in line)
            nodes = parse_nodes(source) or [node for line in lines for node in parse_nodes(line)]
            modules += [name for node in nodes for name in list_imports(node, package="")]
    return modules


def _list_requirements(package: str) -> list[str]:
    """Return the packages that a package requires, without those of its extras."""
    try:
        requirements = importlib.metadata.requires(package) or []
    except importlib.metadata.PackageNotFoundError:  # it is required only on another platform
        return []
    matches = (_PACKAGE_NAME.match(text) for text in requirements if "extra" not in text.partition(";")[2])
    return [match[0] for match in matches if match]
