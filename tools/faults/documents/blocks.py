"""Blocks that fail on planted documents, for tools.faults.documents and the tests.

A document is planted if its URL ends in ``/planted/FAULT``.
"""

import ctypes
import os
import re
import resource
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from tools.lib import injection

from tokenmill.data.document import Document, batched

FOREVER_SECONDS = 86_400


def crash() -> None:
    """Read from address 0 in native code, without leaving a core file."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.string_at(0)


def deadlock() -> None:
    """Wait in native code that has released the GIL and does not return for a signal."""
    mutex = ctypes.create_string_buffer(64)
    for _ in range(2):
        ctypes.CDLL(None).pthread_mutex_lock(mutex)


FAULTS: dict[str, Callable[[], object]] = {
    "raise": lambda: int("planted"),
    "crash": crash,
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "exit": lambda: os._exit(0),
    "sleep": lambda: time.sleep(FOREVER_SECONDS),
    "deadlock": deadlock,
    "backtrack": lambda: re.fullmatch("(a+)+", "a" * 100 + "b"),  # it holds the GIL
}
HANGS = ("sleep", "deadlock", "backtrack")


def judge(document: Document) -> None:
    """Keep a document, unless it is planted."""
    if fault := document.url.partition("/planted/")[2]:
        injection.act(FAULTS[fault])


@dataclass(frozen=True, kw_only=True)
class Numbering:
    """Numbers the documents batch by batch, so that lost state or a lost batch shows in the output."""

    batch_size: int = 16

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Yield the documents with their numbers."""
        count = 0
        for batch in batched(documents, self.batch_size):
            for document in batch:
                judge(document)
                document.metadata["number"] = count
                count += 1
            yield from batch
