"""Start worker processes without importing the user's main script in them.

Python's ``spawn`` runs the main module again in every child, so a script without
``if __name__ == "__main__":`` would start its run once more in each worker. Workers need the script only if a
job refers to code in it. The back ends start their workers through ``start_process``.
"""

import contextlib
import multiprocessing.util
import sys
import threading
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from importlib.machinery import ModuleSpec
from multiprocessing.process import BaseProcess

from tokenmill.base.child_python import SAFE_PATH_FLAG
from tokenmill.base.internals import require_internal

_is_hidden = ContextVar("is_main_module_hidden", default=False)
_lock = threading.Lock()


@contextlib.contextmanager
def without_main_module() -> Iterator[None]:
    """Keep the main module out of the workers that this thread starts within the block."""
    token = _is_hidden.set(True)
    try:
        yield
    finally:
        _is_hidden.reset(token)


@contextlib.contextmanager
def _safe_path() -> Iterator[None]:
    """Keep the working directory out of ``sys.path`` in a worker and in the resource tracker.

    multiprocessing starts both with ``python -c``, and they import part of the standard library before they
    get their parent's path. multiprocessing has no public way to add an interpreter flag, so this patches a
    private function.
    """
    util_namespace = vars(multiprocessing.util)
    original_get_flags = require_internal(
        "multiprocessing.util._args_from_interpreter_flags", "worker processes"
    )
    util_namespace["_args_from_interpreter_flags"] = lambda: [SAFE_PATH_FLAG, *original_get_flags()]
    try:
        yield
    finally:
        util_namespace["_args_from_interpreter_flags"] = original_get_flags


def names_in_main(value: object) -> Iterator[str]:
    """Yield every reference to ``__main__`` (the running script or notebook) in a nested value."""
    if isinstance(value, str) and value.startswith(("__main__.", "__main__:")):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        items = value.values() if isinstance(value, Mapping) else value
        for item in items:
            yield from names_in_main(item)


def start_process(process: BaseProcess) -> None:
    """Start a process of the ``spawn`` context, without the working directory in its ``sys.path``.

    Inside ``without_main_module``, the process does not import the main script.
    """
    with _lock, _safe_path():
        main = sys.modules["__main__"]
        original_spec = getattr(main, "__spec__", None)
        if _is_hidden.get():
            # multiprocessing does not import a main module with this spec name, which it takes for a zip
            # file's __main__.py.
            main.__spec__ = ModuleSpec("__main__", None)
        try:
            process.start()
        finally:
            main.__spec__ = original_spec
