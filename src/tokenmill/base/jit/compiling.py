"""Compile each uncached Numba kernel once per node, in a child process.

Compiling takes seconds and about 350 MB, which a process never releases. So a child compiles the kernel,
writes it to disk and exits. Processes that need the same kernel wait for it, while different kernels compile
in parallel. Where fork is unsafe, the process that needs a kernel compiles it itself. Commands and tasks
register listeners here, to show a notice or to enter a context while they wait.
"""

import contextlib
import fcntl
import functools
import gc
import os
import signal
import threading
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tokenmill.base import system
from tokenmill.base.jit import claims

_OBJECTS_PER_COLLECTION = 500_000
"""The garbage collection threshold of a compiling child.

Most objects of the compiler live until its kernel is done, so frequent collections would find nothing.
"""
_is_child = threading.Event()
"""Set in a process that was started to compile."""
_is_waiting = threading.Event()
"""Set while this process waits for a kernel. Numba compiles in only one thread at a time."""
_listeners: list[Callable[[], None]] = []
_contexts: list[Callable[[], contextlib.AbstractContextManager[None]]] = []


@contextlib.contextmanager
def on_first_compile(listener: Callable[[], None]) -> Iterator[None]:
    """Call ``listener`` once, when code inside the ``with`` block first has to wait for a compilation."""
    once = functools.cache(listener)
    _listeners.append(once)
    try:
        yield
    finally:
        _listeners.remove(once)


def on_unannounced_compile(listener: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
    """Like ``on_first_compile``, but stay silent if another listener is registered at that moment."""
    return on_first_compile(lambda: listener() if len(_listeners) == 1 else None)


def wait_for_other(wait: Callable[[], None]) -> None:
    """Wait for a kernel that another process compiles, with the same notices as when a child compiles."""
    for listener in _listeners:
        listener()
    with _waiting():
        wait()


@contextlib.contextmanager
def around_compiling(context: Callable[[], contextlib.AbstractContextManager[None]]) -> Iterator[None]:
    """Enter ``context`` each time that code inside the ``with`` block waits for a kernel to compile."""
    _contexts.append(context)
    try:
        yield
    finally:
        _contexts.remove(context)


@contextlib.contextmanager
def _waiting() -> Iterator[None]:
    """Enter the contexts of ``around_compiling``, once for a kernel and all that it calls."""
    with contextlib.ExitStack() as stack:
        if not _is_waiting.is_set():
            _is_waiting.set()
            stack.callback(_is_waiting.clear)
            for context in _contexts:
                stack.enter_context(context())
        yield


class ForkingCache:
    """Wraps the cache of a Numba kernel, and compiles in a child process on a miss."""

    def __init__(self, kernel: Any) -> None:
        self.kernel = kernel
        self._cache = kernel._cache

    def load_overload(self, sig: Any, target_context: Any) -> Any:
        """Return the compiled kernel for a signature, or None if Numba must compile it in this process."""
        overload = self._cache.load_overload(sig, target_context)
        if overload is not None:
            return overload
        if not system.CAN_FORK:
            return self._compile_here(sig, target_context)
        if _is_child.is_set():
            return self._load_or_lock(sig, target_context)
        if not self._compile_in_child(sig):
            return None
        return self._cache.load_overload(sig, target_context)

    def _load_or_lock(self, sig: Any, target_context: Any) -> Any:
        """Load a kernel that another child is compiling, or return None and keep its lock to compile it."""
        self._lock(fcntl.LOCK_EX, sig)
        overload = self._cache.load_overload(sig, target_context)
        if overload is not None:
            self._lock(fcntl.LOCK_UN, sig)
        return overload

    def _compile_in_child(self, sig: Any) -> bool:
        with _waiting():
            return wait_for_child(start_child(functools.partial(self.kernel.compile, sig)))

    def _compile_here(self, sig: Any, target_context: Any) -> Any:
        """Compile a kernel in this process, where fork is unsafe.

        Leaving that to Numba's dispatcher would compile outside the contexts of ``around_compiling``.
        """
        compiler = getattr(self.kernel, "_compiler", None)
        if compiler is None or not isinstance(sig, tuple):
            return None
        for listener in _listeners:
            listener()
        with _waiting():
            self._lock(fcntl.LOCK_EX, sig)
            try:
                # The process that held the lock may have stored the kernel by now.
                overload = self._cache.load_overload(sig, target_context)
                if overload is None:
                    overload = compiler.compile(sig, None)
                    self.save_overload(sig, overload)
                return overload
            finally:
                self._lock(fcntl.LOCK_UN, sig)

    def find(self, sig: Any) -> Any:
        """Return the compiled kernel for a signature, or None if it is not on disk."""
        return self._cache.load_overload(sig, self.kernel.targetctx)

    def save_overload(self, sig: Any, data: Any) -> None:
        """Write a compiled kernel to disk."""
        self._cache.save_overload(sig, data)
        if _is_child.is_set():
            self._lock(fcntl.LOCK_UN, sig)

    def _lock(self, operation: int, sig: Any) -> None:
        """Lock or unlock a kernel. Without file locking, two children may compile the same kernel."""
        name = f"{self.kernel.__module__}.{self.kernel.__qualname__}{sig}"
        claims.lock_kernel(Path(self._cache.cache_path), name, operation)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cache, name)


def start_child(work: Callable[[], object]) -> int:
    """Run ``work`` in a forked child, and return the child's process id.

    The short-lived child blocks signals, so that it never runs the parent's handlers. It also freezes
    inherited objects, whose finalisers could release the parent's resources.
    """
    for listener in _listeners:
        listener()
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    with warnings.catch_warnings():
        # Python 3.12 warns about forking with other threads. The child only compiles, which no other thread
        # is doing.
        warnings.filterwarnings("ignore", ".* is multi-threaded", DeprecationWarning)
        child = os.fork()
    if child == 0:
        status = 1
        try:
            gc.freeze()
            gc.set_threshold(_OBJECTS_PER_COLLECTION)
            _is_child.set()
            work()
            status = 0
        finally:
            os._exit(status)
    signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
    return child


def wait_for_child(child: int) -> bool:
    """Wait for a child process, and return whether it succeeded."""
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
