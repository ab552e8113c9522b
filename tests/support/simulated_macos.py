"""The environment of a simulated macOS. typeshed, which mypy ships, says which names Python lacks there."""

import ast
import functools
import importlib.util
import json
import os
from pathlib import Path
from types import SimpleNamespace

STUBS = {"os": "os/__init__"} | {
    name: name for name in ("errno", "fcntl", "mmap", "resource", "select", "signal", "socket", "time")
}


def _declared(statements, platform):
    """Return the names that a stub has on a platform, with the oldest Python that tokenmill supports."""
    scope = {"sys": SimpleNamespace(platform=platform, version_info=(3, 11, 0))}
    names = set()
    for node in statements:
        if isinstance(node, ast.If):
            names |= _declared(node.body if eval(ast.unparse(node.test), scope) else node.orelse, platform)
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.AnnAssign):
            names.add(node.target.id)
        elif isinstance(node, ast.ImportFrom):
            names |= {alias.asname for alias in node.names if alias.asname}
    return names


@functools.cache
def find_missing_names():
    """Return module -> the names that it has on Linux, and not on macOS."""
    folder = Path(importlib.util.find_spec("mypy").origin).parent / "typeshed/stdlib"
    stubs = {name: ast.parse((folder / f"{file}.pyi").read_bytes()).body for name, file in STUBS.items()}
    return {
        name: sorted(_declared(body, "linux") - _declared(body, "darwin")) for name, body in stubs.items()
    }


def macos_environment():
    """Return the variables with which a Python process and all its children run as on macOS."""
    paths = [str(Path(__file__).with_name("macos")), os.environ.get("PYTHONPATH")]
    return os.environ | {
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
        "MISSING_ON_MACOS": json.dumps(find_missing_names()),
        "IS_FROM_TERMINAL": "1",
    }
