"""Placeholders for kernels, which defer importing Numba until the first kernel call.

The import takes about a second, which commands that only plan or wait should not pay. On the first call, all
placeholders in modules are replaced by Numba dispatchers, so later calls have no overhead.
"""

import functools
import sys
import threading
import types
from collections.abc import Callable
from typing import Any

_PENDING: list["PendingKernel"] = []
_LOCK = threading.RLock()
_is_first_call_over = threading.Event()


class PendingKernel:
    """A proxy for the Numba dispatcher that ``make`` will build. It still works after being replaced."""

    def __init__(self, function: Callable[..., Any], make: Callable[[], Any]) -> None:
        functools.update_wrapper(self, function)
        self.py_func = function
        self.make = make
        self.made: Any = None

    def dispatcher(self) -> Any:
        """Return the function's Numba dispatcher, importing Numba if needed."""
        if self.made is None:
            make_all()
        return self.made

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        """Call the dispatcher."""
        return self.dispatcher()(*arguments, **named)

    def __getattr__(self, name: str) -> Any:
        """Forward to the dispatcher. Its attribute ``_numba_type_`` lets other kernels call this one."""
        if name.startswith("__"):  # introspection should not import Numba
            raise AttributeError(name)
        return getattr(self.dispatcher(), name)

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else types.MethodType(self, instance)

    def __reduce__(self) -> Any:
        return self.dispatcher().__reduce__()


def kernel_of(function: Callable[..., Any], make: Callable[[], Any]) -> Any:
    """Return the dispatcher of a function, or a ``PendingKernel`` if no kernel has been called yet."""
    with _LOCK:
        if _is_first_call_over.is_set():
            return make()
        _PENDING.append(PendingKernel(function, make))
        return _PENDING[-1]


def has_kernels() -> bool:
    """Whether a module with kernels has been imported."""
    return bool(_PENDING) or _is_first_call_over.is_set()


def is_loaded(kernel: Any) -> bool:
    """Return whether this process has compiled code of a kernel, without importing Numba."""
    return _is_first_call_over.is_set() and bool(getattr(kernel, "signatures", ()))


def make_all() -> None:
    """Import Numba and make the dispatchers of all kernels."""
    with _LOCK:  # other threads wait here until all are made
        for pending in _PENDING:
            pending.made = pending.made or pending.make()
        if not _is_first_call_over.is_set():
            _replace_in_modules()
            _is_first_call_over.set()
        _PENDING.clear()


def _replace_in_modules() -> None:
    """Replace the placeholders in all module namespaces by their dispatchers."""
    # Some modules with kernels are not in sys.modules.
    kernel_namespaces = [pending.py_func.__globals__ for pending in _PENDING]
    for namespace in [
        *kernel_namespaces,
        *(getattr(module, "__dict__", {}) for module in list(sys.modules.values())),
    ]:
        for name, value in list(namespace.items()):
            if type(value) is PendingKernel:
                namespace[name] = value.made
