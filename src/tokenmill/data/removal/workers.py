"""Processes that share the files of a run; each holds one frame or block of one file at a time."""

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from tokenmill.data.removal.files import RunFile
from tokenmill.executors.main_module import open_pool
from tokenmill.system import end_with_parent
from tokenmill.telemetry import Throttle

__all__: list[str] = []

_BYTES_PER_PROCESS = 16_000_000
"""Reading less takes no longer than starting a process."""
_Result = TypeVar("_Result")
_work: list[Callable[[RunFile], Any]] = []


@dataclass(frozen=True, kw_only=True)
class Workers:
    """Applies a function to files."""

    max_processes: int = 1
    shows_progress: bool = False

    def map(
        self, work: Callable[[RunFile], _Result], files: Sequence[RunFile], label: str
    ) -> Iterator[tuple[RunFile, _Result]]:
        """Yield each file with its result, in order; ``work`` is sent to each process once."""
        throttle = Throttle()
        throttle.restart()
        for number, pair in enumerate(zip(files, self._run(work, files), strict=True), 1):
            if self.shows_progress and throttle.is_due():
                print(f"{label}: {number:,} of {len(files):,} files", file=sys.stderr)
                throttle.restart()
            yield pair

    def _run(self, work: Callable[[RunFile], _Result], files: Sequence[RunFile]) -> Iterator[_Result]:
        wanted = sum(file.num_bytes for file in files) // _BYTES_PER_PROCESS
        num_processes = min(self.max_processes, len(files), wanted)
        if num_processes < 2:
            yield from map(work, files)
            return
        pool = open_pool(num_processes, _begin, os.getpid(), work)
        try:
            yield from pool.map(_apply, files, chunksize=1 + len(files) // (64 * num_processes))
        finally:
            pool.shutdown(cancel_futures=True)


def _begin(parent: int, work: Callable[[RunFile], Any]) -> None:
    end_with_parent(parent)  # an orphan would write into the folder of the next attempt
    _work.append(work)


def _apply(file: RunFile) -> Any:
    return _work[0](file)
