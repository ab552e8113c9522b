"""Run an episode's custom code, such as a tool or an agent, with a time limit.

Tool episodes and agent episodes call such code through a ``Caller``. A connection that the code opens belongs
to the thread or the event loop that opened it. Therefore all synchronous calls of an episode run in one
thread, and all coroutines of the process run on one permanent event loop, as in TRL.
"""

import asyncio
import contextlib
import ctypes
import inspect
import queue
import sys
import threading
import time
import traceback
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import AbstractAsyncContextManager
from types import FrameType
from typing import Any, Self, TypeVar

from tokenmill.errors import TrainingError
from tokenmill.evaluation.grading.rewards import find_event_loop

_POLL_SECONDS = 0.2
_GRACE_SECONDS = 1.0
"""Time that an interrupted call gets for its ``finally`` blocks."""
_OPEN_SECONDS = 1800
"""Time limit for opening an environment. It is long because the environment may download its data."""
_CLOSE_SECONDS = 120
_Value = TypeVar("_Value")
_Call = tuple[Callable[[], Any], Future[Any]]


class CallTimeoutError(Exception):
    """Custom code did not return in time.

    Attributes:
        lines: the stack at the timeout, as pairs of module name and ``file:line``, innermost frame last.
    """

    lines: tuple[tuple[str, str], ...] = ()

    def find_line(self, name: str) -> str:
        """Return the innermost ``file:line`` in the top-level package of the dotted name ``name``.

        Returns an empty string if no frame is in that package.
        """
        package = name.partition(".")[0]
        package_lines = [line for module, line in self.lines if module.partition(".")[0] == package]
        return package_lines[-1] if package_lines else ""


class _Interrupt(BaseException):
    """Raised inside the worker thread to end a call that has timed out."""


def _start(coroutine: Coroutine[Any, Any, None]) -> Future[None]:
    return asyncio.run_coroutine_threadsafe(coroutine, find_event_loop())


@contextlib.contextmanager
def holding(manager: AbstractAsyncContextManager[_Value], name: str) -> Iterator[_Value]:
    """Keep an asynchronous context manager open on the episodes' event loop, from synchronous code.

    The same asyncio task enters and exits the context, as the cancel scopes of some libraries require.
    ``name`` is used in error messages.
    """
    entered: Future[_Value] = Future()
    released: Future[None] = Future()
    exited: Future[None] = Future()

    async def hold() -> None:
        async with manager as value:
            entered.set_result(value)
            await asyncio.wrap_future(released)

    fix = "check its servers and downloads, and run the same command again"
    _start(_complete(hold(), exited))
    try:
        either: list[Future[Any]] = [entered, exited]
        if not wait(either, _OPEN_SECONDS, FIRST_COMPLETED).done:
            raise TrainingError(
                f"{name} hangs during startup", got=f"no result within {_OPEN_SECONDS} s", fix=fix
            )
        if not entered.done():
            exited.result()  # raises the error that kept the context from opening
        yield entered.result()
    finally:
        released.set_result(None)
        if entered.done() and not wait([exited], _CLOSE_SECONDS).done:
            raise TrainingError(
                f"{name} hangs during shutdown", got=f"no result within {_CLOSE_SECONDS} s", fix=fix
            )
    exited.result()


class Caller:
    """A context manager that runs one episode's custom code in a worker thread.

    Args:
        seconds: time limit of each call.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._calls.put(None)

    def _start(self) -> None:
        self._calls: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=_serve, args=(self._calls,), name="tool", daemon=True)
        self._thread.start()

    def call(self, function: Callable[[], Any], spent_seconds: Callable[[], float] | None = None) -> Any:
        """Call ``function`` in the worker thread and return its result, awaiting it if it is a coroutine.

        Exceptions of the function propagate. At the time limit, Python code is interrupted, a coroutine is
        cancelled, and CallTimeoutError is raised. A blocking call that cannot be interrupted is abandoned,
        and later calls get a new thread.

        Args:
            function: takes no arguments.
            spent_seconds: returns the time that counts towards the limit. By default, all time since the
                start of the call counts.
        """
        started = time.monotonic()
        spent = spent_seconds or (lambda: time.monotonic() - started)
        result: Future[Any] = Future()
        self._calls.put((function, result))
        if not self._wait(result, spent):
            frame = sys._current_frames().get(self._thread.ident or 0)
            frames = [stack_frame for stack_frame, _ in traceback.walk_stack(frame)] if frame else []
            error = _timeout_in(frames[::-1])
            self._interrupt(result)
            raise error
        value = result.result()
        return self._await(value, spent) if inspect.iscoroutine(value) else value

    def _await(self, coroutine: Coroutine[Any, Any, Any], spent: Callable[[], float]) -> Any:
        result: Future[Any] = Future()
        running = _start(_complete(coroutine, result))
        if self._wait(result, spent):
            return result.result()
        error = _timeout_in(list(_awaiting_frames(coroutine)))
        running.cancel()
        wait([result], _GRACE_SECONDS)
        raise error

    def _wait(self, result: Future[Any], spent: Callable[[], float]) -> bool:
        """Wait for ``result`` until the time limit, and return whether it is done."""
        while not result.done():
            seconds_left = self._seconds - spent()
            if seconds_left > 0:
                wait([result], min(seconds_left, _POLL_SECONDS))
            else:
                break
        return result.done()

    def _interrupt(self, result: Future[Any]) -> None:
        """Raise ``_Interrupt`` in the worker thread, and replace the thread if its call does not end."""
        ident = ctypes.c_ulong(self._thread.ident or 0)
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, ctypes.py_object(_Interrupt))
        if wait([result], _GRACE_SECONDS).done:
            # If the call has just returned by itself, the exception must not hit the next one.
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, None)
        else:
            self._calls.put(None)
            self._start()


def _serve(calls: queue.SimpleQueue[_Call | None]) -> None:
    """Run queued calls until None is queued. This is the main function of the worker thread."""
    while True:
        with contextlib.suppress(_Interrupt):
            if (call := calls.get()) is None:
                return
            function, result = call
            with _reporting(result):
                result.set_result(function())


async def _complete(coroutine: Coroutine[Any, Any, Any], result: Future[Any]) -> None:
    with _reporting(result):
        result.set_result(await coroutine)


@contextlib.contextmanager
def _reporting(result: Future[Any]) -> Iterator[None]:
    """Store any exception of the ``with`` block in ``result`` instead of raising it."""
    try:
        yield
    except BaseException as error:  # also SystemExit: a tool must not end the training job or the event loop
        if not result.done():
            result.set_exception(error if isinstance(error, Exception) else RuntimeError(repr(error)))


def _awaiting_frames(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine and of the coroutines it awaits, outermost first."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await


def _timeout_in(frames: list[FrameType]) -> CallTimeoutError:
    """Return a CallTimeoutError that records the given stack frames, outermost first."""
    error = CallTimeoutError()
    error.lines = tuple(
        (str(frame.f_globals.get("__name__")), f"{frame.f_code.co_filename}:{frame.f_lineno}")
        for frame in frames
    )
    return error
