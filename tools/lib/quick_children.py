"""Shortens the start of the thousand Python processes that the tests start.

tools/test copies this module into its environment, where every process imports it first. It does nothing
outside the home that the suite makes. There it saves a fifth of the time of importing tokenmill:

- ``dataclasses`` compiles up to six methods for each class at every import, so their bytecode is stored.
- The garbage collector runs less often, since imports create many objects and no garbage.

It imports no module that has Python source, so that tests still see what a program imports, and from where.
"""

import gc
import marshal
import os
import sys
import zlib
from _frozen_importlib_external import PathFinder

FOLDER = os.path.join(os.environ.get("HOME", "/"), ".tokenmill-test-bytecode")
"""Made by tests/conftest.py."""


def exec_with_stored_bytecode(source: str, *namespaces: dict[str, object]) -> None:
    """Run source as ``exec`` does, and compile it only if no earlier process has."""
    path = f"{FOLDER}/{sys.implementation.cache_tag}-{zlib.crc32(source.encode()):x}"
    try:
        with open(path, "rb", buffering=0) as file:
            stored_source, code = marshal.loads(file.read())  # noqa: S302 - written below
    except (OSError, EOFError, ValueError):  # it is missing, or another process is writing it
        stored_source = None
    if stored_source != source:
        code = compile(source, "<string>", "exec", dont_inherit=True)
        try:
            with open(path, "xb", buffering=0) as file:
                file.write(marshal.dumps((source, code)))
        except OSError:
            pass  # the next process compiles it again
    exec(code, *namespaces)  # noqa: S102 - the call that dataclasses makes


class DataclassesFinder:
    """Entry of ``sys.meta_path`` that gives the module ``dataclasses`` an ``exec`` of its own."""

    @staticmethod
    def find_spec(name: str, *_: object) -> object:
        """Return the usual spec of ``dataclasses`` with that addition, and None for any other module."""
        spec = PathFinder.find_spec(name) if name == "dataclasses" else None
        if spec is not None:
            module = type(sys)(name)
            vars(module)["exec"] = exec_with_stored_bytecode
            vars(spec.loader)["create_module"] = lambda _: module
        return spec


if os.path.isdir(FOLDER):
    gc.set_threshold(50_000)
    sys.meta_path.insert(0, DataclassesFinder)  # type: ignore[arg-type]  # its spec's type is not imported
