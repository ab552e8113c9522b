"""Report progress from a background thread while a job runs in the driver's own thread.

With a blocking executor, one tick (one poll of the driver) lasts as long as a whole job. The polling loop
wraps its tick in ``with_reports``, so that the user still sees progress during that time.
"""

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator

from tokenmill.errors import TokenmillError
from tokenmill.executors.launch import BlockingExecutor, Executor

_log = logging.getLogger("tokenmill.driver")
INTERVAL_SECONDS = 3.0


def with_reports(
    tick: Callable[[], bool], report: Callable[[], None], executor: Executor
) -> Callable[[], bool]:
    """Wrap a driver's tick so that ``report`` is called periodically, if the executor blocks."""

    def reported() -> bool:
        with _reporting(report):
            return tick()

    return reported if isinstance(executor, BlockingExecutor) else tick


@contextlib.contextmanager
def _reporting(report: Callable[[], None]) -> Iterator[None]:
    """Call ``report`` from another thread every few seconds, and never after the block has ended."""
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.wait(INTERVAL_SECONDS):
            try:
                report()
            except (OSError, TokenmillError) as error:  # the driver hits a lasting error itself after the job
                _log.debug("cannot report progress: %s", error)

    thread = threading.Thread(target=repeat, name="progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
