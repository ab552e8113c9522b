"""Worker processes that do not import the script which started them.

Python's ``spawn`` runs the main module again in every child, so a script without ``if __name__ ==
"__main__":`` would start its run once more in each. Workers need the script only if a job names it.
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

__all__ = ["start_process", "without_main_module"]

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
    """Keep the working folder off the path of a worker and of multiprocessing's resource tracker.

    Both start by ``python -c``, and import a part of the standard library before they get the path of their
    parent. multiprocessing has no public way to add a flag.
    """
    names = vars(multiprocessing.util)
    own_flags = require_internal("multiprocessing.util._args_from_interpreter_flags", "worker processes")
    names["_args_from_interpreter_flags"] = lambda: [SAFE_PATH_FLAG, *own_flags()]
    try:
        yield
    finally:
        names["_args_from_interpreter_flags"] = own_flags


def names_in_main(value: object) -> Iterator[str]:
    """Yield the names of code in the running script or notebook that a job's values hold."""
    if isinstance(value, str) and value.startswith(("__main__.", "__main__:")):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from names_in_main(item)


def start_process(process: BaseProcess) -> None:
    """Start a process of the ``spawn`` context."""
    with _lock, _safe_path():
        main = sys.modules["__main__"]
        spec = getattr(main, "__spec__", None)
        if _is_hidden.get():
            # multiprocessing leaves out a main module of this name, which it takes for that of a zip file.
            main.__spec__ = ModuleSpec("__main__", None)
        try:
            process.start()
        finally:
            main.__spec__ = spec
