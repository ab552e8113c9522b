"""Worker processes that do not import the script which started them.

Python's ``spawn`` runs the main module again in every child, so a script without ``if __name__ ==
"__main__":`` would start its run once more in each. Workers need the script only if a job names it.
"""

import contextlib
import sys
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from importlib.machinery import ModuleSpec
from multiprocessing.process import BaseProcess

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


def start_process(process: BaseProcess) -> None:
    """Start a process of the ``spawn`` context."""
    with _lock:
        main = sys.modules["__main__"]
        spec = getattr(main, "__spec__", None)
        if _is_hidden.get():
            # multiprocessing leaves out a main module of this name, which it takes for that of a zip file.
            main.__spec__ = ModuleSpec("__main__", None)
        try:
            process.start()
        finally:
            main.__spec__ = spec
