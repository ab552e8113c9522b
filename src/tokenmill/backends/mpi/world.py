"""Collectives over MPI, and the startup check that all expected ranks are connected.

``backends.mpi.rank`` uses both. All MPI calls here are nonblocking and polled with pauses, so that a waiting
rank frees its core and can time out.
"""

import contextlib
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.backends.mpi.start import PMI, start_fix
from tokenmill.base.installer import extra_hint
from tokenmill.errors import GangError, WorldError
from tokenmill.run_folder.task.world import Bytes, TaskWorld, timeout_error

_MAX_PAUSE_SECONDS = 0.002
_BYTES_PER_SECOND = 1e7
"""Bandwidth of a slow network, used to estimate how long a transfer may take."""


@dataclass(kw_only=True)
class MpiWorld(TaskWorld):
    """The collectives of a job's ranks, implemented with MPI."""

    comm: Any
    """An mpi4py communicator used by this object alone."""

    def gather_bytes(self, value: Bytes) -> list[Bytes]:
        """All-gather: return the ``value`` of every rank, in rank order."""
        sizes = np.empty(self.world_size, np.int64)
        sent = np.frombuffer(value, np.uint8)
        with self._translate_errors("a gather"):
            self.finish(self.comm.Iallgather(np.array([len(value)], np.int64), sizes), "lengths of a gather")
            received = np.empty(int(sizes.sum()), np.uint8)
            self.finish(self.comm.Iallgatherv(sent, [received, sizes]), "a gather", received.size)
        return _split(received, sizes)

    def exchange_bytes(self, parts: Sequence[Bytes]) -> list[Bytes]:
        """All-to-all: send ``parts[r]`` to rank r, and return the received parts in rank order."""
        send_sizes = np.array([len(part) for part in parts], np.int64)
        sizes = np.empty(self.world_size, np.int64)
        sent = np.frombuffer(b"".join(parts), np.uint8)
        with self._translate_errors("an exchange"):
            self.finish(self.comm.Ialltoall(send_sizes, sizes), "lengths of an exchange")
            received = np.empty(int(sizes.sum()), np.uint8)
            call = self.comm.Ialltoallv([sent, send_sizes], [received, sizes])
            self.finish(call, "an exchange", sent.size + received.size)
        return _split(received, sizes)

    @contextlib.contextmanager
    def _translate_errors(self, what: str) -> Iterator[None]:
        try:
            yield
        except RuntimeError as error:  # mpi4py's errors are RuntimeErrors
            raise GangError(
                "lost contact with the other ranks",
                where=f"rank {self.rank} of {self.world_size}, {what}",
                got=str(error).partition("\n")[0],
                fix="look at the other ranks' logs: the first error there is the cause",
            ) from error

    def finish(self, request: Any, what: str, num_bytes: int = 0) -> None:
        """Wait for a nonblocking call.

        Args:
            request: mpi4py's handle.
            what: name of the operation, for messages.
            num_bytes: bytes that it transfers at this rank. Polling drives the transfer, so there are no
                pauses for as long as that may take.

        Raises:
            GangError: timeout.
        """
        start_time = time.monotonic()
        pause = 0.00002
        busy_seconds = num_bytes / _BYTES_PER_SECOND
        while not request.Test():
            seconds = time.monotonic() - start_time
            if seconds > self.timeout_seconds:
                raise timeout_error(self, what)
            self.check()
            time.sleep(0.0 if seconds < busy_seconds else pause)
            if seconds >= busy_seconds:
                pause = min(_MAX_PAUSE_SECONDS, pause * 1.5)


def _split(data: NDArray[np.uint8], sizes: NDArray[np.int64]) -> list[Bytes]:
    ends = np.cumsum(sizes)
    return [data[end - size : end].data for end, size in zip(ends, sizes, strict=True)]


def check_world(
    wanted: int, ranks: Sequence[int], total: int, *, threads: bool, library: str, where: str
) -> None:
    """Check that the MPI world has exactly the expected ranks and supports threads.

    Args:
        wanted: the expected number of ranks.
        ranks: the result of an all-gather of each process's rank.
        total: the result of an all-reduce to which each process contributed 1.
        threads: whether several threads may call MPI.
        library: name or version string of the MPI library.
        where: the job and the launch, for the error message.

    Raises:
        GangError: ranks are missing or duplicated, or the library does not support threads.
    """
    if not threads:
        raise GangError(
            "this MPI library cannot be called from threads",
            where=where,
            expected="MPI_THREAD_MULTIPLE",
            got=library,
            fix=f"use an MPI library built with threads; {extra_hint('mpi')} installs one",
        )
    if sorted(ranks) == list(range(wanted)) and total == wanted:
        return
    # With a launcher that does not match the MPI library, each process starts as rank 0 of 1.
    is_alone = len(ranks) == 1 and wanted > 1
    name = next((name for name in PMI if library.startswith(name)), library)
    raise WorldError(
        "each process started in a separate MPI world" if is_alone else "the MPI world has the wrong ranks",
        where=where,
        expected=f"ranks 0 to {wanted - 1}, and {wanted} as the all-reduced count",
        got=f"rank 0 of 1, {wanted} times"
        if is_alone
        else f"ranks {sorted(ranks)}, and {total} as the count",
        fix=start_fix(name),
    )
