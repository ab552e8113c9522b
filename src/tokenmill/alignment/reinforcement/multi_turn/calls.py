"""Calls of an episode's custom code, with a time limit.

A connection belongs to the thread or the event loop that opened it. So all synchronous calls of an episode
run in one thread, and all coroutines of the process on one event loop that never ends, as in TRL.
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

__all__: list[str] = []

_POLL_SECONDS = 0.2
_GRACE_SECONDS = 1.0
"""Time that an interrupted call gets for its ``finally`` blocks."""
_OPEN_SECONDS = 1800
"""An environment may download its data."""
_CLOSE_SECONDS = 120
_Value = TypeVar("_Value")
_Call = tuple[Callable[[], Any], Future[Any]]


class CallTimeoutError(Exception):
    """Custom code did not return in time.

    Attributes:
        lines: module, and file and line, of each frame that it was in, the innermost last.
    """

    lines: tuple[tuple[str, str], ...] = ()

    def find_line(self, name: str) -> str:
        """Return the innermost line in the package of a dotted name; empty if there is none."""
        package = name.partition(".")[0]
        own = [line for module, line in self.lines if module.partition(".")[0] == package]
        return own[-1] if own else ""


class _Interrupt(BaseException):
    """Ends a call that has taken too long."""


def _start(coroutine: Coroutine[Any, Any, None]) -> Future[None]:
    return asyncio.run_coroutine_threadsafe(coroutine, find_event_loop())


@contextlib.contextmanager
def holding(manager: AbstractAsyncContextManager[_Value], name: str) -> Iterator[_Value]:
    """Keep an asynchronous context open on the episodes' event loop.

    One task enters and leaves it, which the cancel scopes of libraries require. ``name`` is for errors.
    """
    entered: Future[_Value] = Future()
    released: Future[None] = Future()
    left: Future[None] = Future()

    async def hold() -> None:
        async with manager as value:
            entered.set_result(value)
            await asyncio.wrap_future(released)

    fix = "check its servers and downloads, and run the same command again"
    _start(_complete(hold(), left))
    try:
        either: list[Future[Any]] = [entered, left]
        if not wait(either, _OPEN_SECONDS, FIRST_COMPLETED).done:
            raise TrainingError(
                f"{name} hangs while it starts", got=f"no result within {_OPEN_SECONDS} s", fix=fix
            )
        if not entered.done():
            left.result()
        yield entered.result()
    finally:
        released.set_result(None)
        if entered.done() and not wait([left], _CLOSE_SECONDS).done:
            raise TrainingError(
                f"{name} hangs while it ends", got=f"no result within {_CLOSE_SECONDS} s", fix=fix
            )
    left.result()


class Caller:
    """The thread of one episode's custom code; a context manager.

    Args:
        seconds: longest time of a call.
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
        """Return the result of a function, awaited if need be; raises what it raises, or CallTimeoutError.

        After the timeout Python code is interrupted, and a coroutine is cancelled. A blocking call is left
        behind, and later calls get a new thread.

        Args:
            function: takes no arguments.
            spent_seconds: gives the time that counts towards the limit; None: all since the call began.
        """
        started = time.monotonic()
        spent = spent_seconds or (lambda: time.monotonic() - started)
        result: Future[Any] = Future()
        self._calls.put((function, result))
        if not self._wait(result, spent):
            frame = sys._current_frames().get(self._thread.ident or 0)
            error = _timeout_in([each for each, _ in traceback.walk_stack(frame)][::-1] if frame else [])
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
        """Return whether a result has come in time."""
        while not result.done() and (left := self._seconds - spent()) > 0:
            wait([result], min(left, _POLL_SECONDS))
        return result.done()

    def _interrupt(self, result: Future[Any]) -> None:
        ident = ctypes.c_ulong(self._thread.ident or 0)
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, ctypes.py_object(_Interrupt))
        if wait([result], _GRACE_SECONDS).done:
            # If the call has just returned by itself, the exception must not hit the next one.
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, None)
        else:
            self._calls.put(None)
            self._start()


def _serve(calls: queue.SimpleQueue[_Call | None]) -> None:
    while True:
        with contextlib.suppress(_Interrupt):
            if (call := calls.get()) is None:
                return
            with _reporting(call[1]):
                call[1].set_result(call[0]())


async def _complete(coroutine: Coroutine[Any, Any, Any], result: Future[Any]) -> None:
    with _reporting(result):
        result.set_result(await coroutine)


@contextlib.contextmanager
def _reporting(result: Future[Any]) -> Iterator[None]:
    try:
        yield
    except BaseException as error:  # also SystemExit, by which a tool would end the training or the loop
        if not result.done():
            result.set_exception(error if isinstance(error, Exception) else RuntimeError(repr(error)))


def _awaiting_frames(coroutine: Any) -> Iterator[FrameType]:
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await


def _timeout_in(frames: list[FrameType]) -> CallTimeoutError:
    error = CallTimeoutError()
    error.lines = tuple(
        (str(each.f_globals.get("__name__")), f"{each.f_code.co_filename}:{each.f_lineno}") for each in frames
    )
    return error
