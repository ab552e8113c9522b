"""Collective operations between the ranks of one attempt, with the same interface on every executor.

A job's entry function uses them through ``task.world``. There are two backends::

    task.world.all_to_all(parts)  ──> MPI messages, if the ranks are an MPI world (backends.mpi.world)
                                  └─> otherwise, files in the attempt's folder below exchange/

A backend provides only two byte-level primitives. The collectives are built on them, so that results are
bitwise identical wherever a job runs.

>>> import numpy as np
>>> TaskWorld(rank=0, world_size=1).all_reduce(np.array([1, 2])).tolist()
[1, 2]
"""

import itertools
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:  # numpy is imported lazily: every worker imports this module, but few use arrays
    import numpy as np
    from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.errors import GangError
from tokenmill.run_folder.task.clock import AwakeClock

Bytes = bytes | bytearray | memoryview
Scalar = TypeVar("Scalar", bound="np.generic")
TIMEOUT_SECONDS = 600.0
"""Default timeout of a collective."""
_NUMBER_BYTES = 8
"""The size of one number in the header of an exchange file."""


@dataclass(kw_only=True)
class TaskWorld:
    """Collective operations over the ranks of a gang. This base class is a world of one rank.

    Every rank must make the same calls in the same order. Each call raises ``GangError`` on timeout.
    """

    rank: int
    world_size: int
    timeout_seconds: float = TIMEOUT_SECONDS
    """Timeout of a call."""
    check: Callable[[], None] = lambda: None
    """Called repeatedly while waiting for other ranks. It may raise to abort the wait."""

    # The two primitives that a backend implements

    def gather_bytes(self, value: Bytes) -> list[Bytes]:
        """Send ``value`` to all ranks, and return the values of all ranks in rank order."""
        return [value]

    def exchange_bytes(self, parts: Sequence[Bytes]) -> list[Bytes]:
        """Send ``parts[r]`` to rank r, and return the parts received from all ranks in rank order."""
        return [parts[0]]

    # The collectives, built on the primitives

    def barrier(self) -> None:
        """Wait for all ranks."""
        self.gather_bytes(b"")

    def broadcast(self, value: bytes, *, source: int = 0) -> bytes:
        """Return the value of rank ``source`` on every rank. The values of other ranks are ignored."""
        return bytes(self.gather_bytes(value if self.rank == source else b"")[source])

    def all_gather(self, value: bytes) -> list[bytes]:
        """Return the values of all ranks in rank order, on every rank. Their lengths may differ."""
        return [bytes(part) for part in self.gather_bytes(value)]

    def all_to_all(self, parts: "Sequence[NDArray[Scalar]]") -> "list[NDArray[Scalar]]":
        """Send ``parts[r]`` to rank r, and return the arrays received from all ranks in rank order.

        Arrays are one-dimensional and have one dtype on all ranks; lengths may differ.
        """
        import numpy as np

        assert len(parts) == self.world_size, f"{len(parts)} parts for {self.world_size} ranks"
        dtype = parts[0].dtype
        received = self.exchange_bytes([_bytes_of(part) for part in parts])
        return [np.frombuffer(bytearray(part), dtype=dtype) for part in received]

    def all_reduce(self, values: "NDArray[Scalar]") -> "NDArray[Scalar]":
        """Return the sum over all ranks of arrays with equal shape and dtype.

        The arrays are added in rank order, so the result is reproducible.
        """
        import numpy as np

        # A reduce-scatter, in which each rank adds up one piece, followed by an all-gather of the sums.
        pieces = np.array_split(values.reshape(-1), self.world_size)
        piece_sum: Any = 0
        for part in self.all_to_all(pieces):
            piece_sum = piece_sum + part
        all_sums = b"".join(self.gather_bytes(_bytes_of(piece_sum.astype(values.dtype))))
        return np.frombuffer(bytearray(all_sums), dtype=values.dtype).reshape(values.shape)


def _bytes_of(array: "NDArray[Any]") -> memoryview:
    import numpy as np

    # View the array as bytes, since the buffer of a structured or empty array has no plain format.
    return memoryview(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)


@dataclass(kw_only=True)
class FileWorld(TaskWorld):
    """A backend that communicates through files. It is slow, but needs only a shared folder.

    In each round, every rank writes one file, with a part for each reader. After reading a round's files, a
    rank removes its own file of the previous round, which all ranks must have read by then.
    """

    url: str
    """The folder for the files. It must belong to a single attempt."""
    _round: int = field(default=0, init=False)

    def gather_bytes(self, value: Bytes) -> list[Bytes]:
        """Send ``value`` to all ranks, and return the values of all ranks in rank order."""
        return [value] if self.world_size == 1 else self._exchange([value], part=0)

    def exchange_bytes(self, parts: Sequence[Bytes]) -> list[Bytes]:
        """Send ``parts[r]`` to rank r, and return the parts received from all ranks in rank order."""
        return [parts[0]] if self.world_size == 1 else self._exchange(parts, part=self.rank)

    def _exchange(self, parts: Sequence[Bytes], *, part: int) -> list[Bytes]:
        """Write this rank's file of the round, and return part number ``part`` of each rank's file."""
        # The header has the number of parts and then their offsets, as 64-bit integers.
        numbers = [len(parts), *itertools.accumulate((len(value) for value in parts), initial=0)]
        header = struct.pack(f"<{len(numbers)}Q", *numbers)
        storage.write_atomic(self._url(self._round, self.rank), b"".join([header, *parts]))
        self._wait()
        urls = [self._url(self._round, rank) for rank in range(self.world_size)]
        received: list[Bytes] = [_part_of(url, part) for url in urls]
        if self._round:
            storage.remove(self._url(self._round - 1, self.rank))
        self._round += 1
        return received

    def _url(self, round_number: int, rank: int) -> str:
        return storage.join(self.url, f"round-{round_number}", f"{rank}.bin")

    def _wait(self) -> None:
        """Poll until all ranks have written their file of the current round."""
        clock = AwakeClock()
        pause_seconds = 0.001
        missing = set(range(self.world_size)) - {self.rank}
        while missing:
            names = storage.list_names(storage.join(self.url, f"round-{self._round}"))
            missing -= {int(name.partition(".")[0]) for name in names}
            if not missing:
                return
            if clock() > self.timeout_seconds:
                raise timeout_error(self, f"round {self._round} in {self.url}", sorted(missing))
            self.check()
            time.sleep(pause_seconds)
            pause_seconds = min(0.2, pause_seconds * 1.5)  # back off to spare the shared file system


def _part_of(url: str, part: int) -> bytes:
    """Read one part of a file that ``FileWorld._exchange`` wrote."""
    with storage.open_input(url) as file:
        (num_parts,) = struct.unpack("<Q", file.read(_NUMBER_BYTES))
        num_offsets = num_parts + 1  # the last offset is the end of the last part
        offsets = struct.unpack(f"<{num_offsets}Q", file.read(num_offsets * _NUMBER_BYTES))
        header_bytes = (1 + num_offsets) * _NUMBER_BYTES
        file.seek(header_bytes + offsets[part])
        return file.read(offsets[part + 1] - offsets[part])


def timeout_error(world: TaskWorld, where: str, missing: Sequence[int] = ()) -> GangError:
    """Return the error for a collective that timed out, naming the missing ranks if they are known."""
    return GangError(
        "timed out waiting for other ranks in a collective operation",
        where=f"rank {world.rank} of {world.world_size}, {where}",
        expected=f"all ranks within {world.timeout_seconds:g} s",
        got=f"missing: rank {', '.join(map(str, missing))}" if missing else "some are missing",
        fix="look at the other ranks' logs: the first error there is the cause",
    )
