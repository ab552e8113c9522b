"""Long native calls that a signal can interrupt.

Python handles signals only between bytecodes, so native code in the main thread delays them. Here it runs in
another thread while the caller waits in Python.
"""

import threading
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
_POLL_SECONDS = 0.1
_GRACE_SECONDS = 1.0


def interruptible(
    work: Callable[[], T], *, check: Callable[[], None] | None = None, abandon: Callable[[], None]
) -> T:
    """Run a call in another thread and return its result.

    Args:
        work: the function to call. It must release the GIL.
        check: called several times a second. An exception from it, or from a signal handler, ends the wait.
        abandon: called when the wait ends early, to make ``work`` stop as soon as it can. Native code that
            ignores this runs until the process exits.

    Raises:
        BaseException: any exception that ``work`` or ``check`` raises.
    """
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(work())
        except BaseException as error:  # handed to the caller, who raises it
            errors.append(error)

    thread = threading.Thread(target=run, name="native", daemon=True)
    thread.start()
    try:
        while thread.is_alive():
            if check is not None:
                check()
            thread.join(_POLL_SECONDS)
    except BaseException:
        abandon()
        thread.join(_GRACE_SECONDS)
        raise
    if errors:
        raise errors[0]
    return results[0]
