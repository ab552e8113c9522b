"""The child process that runs an extractor. ``worker.Worker`` starts it and sends it pages.

A request is UTF-8 text, or any bytes with the option ``binary``. An answer is a status, the CPU seconds, and
the text or the error.

Termination signals reach all processes of a task. This process ignores them, so that the task can finish its
page. It normally exits at the end of its requests, and is killed when a page exceeds its CPU time.
"""

import contextlib
import gc
import resource
import signal
import struct
import sys
import time
from collections.abc import Callable
from typing import Any

from tokenmill.base.child_process import Parent
from tokenmill.data.extraction.extractors import extractor_of
from tokenmill.errors import VersionError

ANSWER = struct.Struct("<Bd")
# The status of an answer. READY or MISSING (a package is absent or has the wrong version) is sent once, at
# the start. DONE or FAILED is sent for each page.
DONE, FAILED, READY, MISSING = range(4)
_IGNORED_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2")
_GC_THRESHOLD = 50_000


def main() -> None:
    """Answer extraction requests until they end.

    The command-line arguments are the extractor, its options, the CPU seconds per page and the bytes of
    memory.
    """
    name, options, cpu_seconds, memory_bytes = sys.argv[1:5]
    for ignored in _IGNORED_SIGNALS:
        signal.signal(getattr(signal, ignored), signal.SIG_IGN)
    parent = Parent()
    try:
        extract = extractor_of(name, frozenset(filter(None, options.split(","))))
        with contextlib.suppress(ValueError):  # an administrator may have set a lower limit; macOS has none
            resource.setrlimit(resource.RLIMIT_DATA, (int(memory_bytes), int(memory_bytes)))
    except (ImportError, VersionError) as error:
        _answer(parent, MISSING, 0.0, str(error))
        return
    gc.freeze()
    gc.set_threshold(_GC_THRESHOLD)  # an extractor makes many objects and hardly any cycles
    _answer(parent, READY, 0.0, "")
    with contextlib.suppress(BrokenPipeError):
        _serve(parent, extract, float(cpu_seconds), "binary" in options.split(","))


def _serve(parent: Parent, extract: Callable[[Any], str], cpu_seconds: float, is_binary: bool) -> None:
    for page in parent:
        signal.setitimer(signal.ITIMER_VIRTUAL, cpu_seconds)  # its signal ends the process, even inside C
        # Use thread_time, because the kernel updates process_time only once per tick while a timer runs.
        started = time.thread_time()
        status = DONE
        try:
            text = extract(page if is_binary else page.decode())
        except Exception as error:  # any failure is attributed to the page and reported
            status = FAILED
            text = f"{type(error).__name__}: {error}"
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        _answer(parent, status, time.thread_time() - started, text)


def _answer(parent: Parent, status: int, seconds: float, text: str) -> None:
    parent.answer(ANSWER.pack(status, seconds) + text.encode("utf-8", "replace"))


if __name__ == "__main__":
    main()
