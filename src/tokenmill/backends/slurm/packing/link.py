"""The state that a worker shares with its pool, in memory that outlives the worker."""

import ctypes
import mmap
import time

from tokenmill.executors.array import PoolLink

__all__: list[str] = []

_POLL_SECONDS = 0.05


class SharedLink(PoolLink):
    """A link across a fork.

    Attributes:
        shard: the worker's current shard, or -1; its last heartbeat may be several shards old.
        has_returned: whether the worker has ended in order, which no exit code proves.
        is_dismissed: whether the pool wants it to leave rather than stand by.
    """

    def __init__(self, inherited_shard: int = -1) -> None:
        self.inherited_shard = inherited_shard
        memory = mmap.mmap(-1, mmap.PAGESIZE)
        self.shard = ctypes.c_int64.from_buffer(memory, 0)
        self.has_returned = ctypes.c_bool.from_buffer(memory, 8)
        self.is_dismissed = ctypes.c_bool.from_buffer(memory, 9)
        self.shard.value = -1

    def report_shard(self, shard: int) -> None:
        """As ``PoolLink.report_shard``."""
        self.shard.value = shard

    def stand_by(self, seconds: float) -> bool:
        """As ``PoolLink.stand_by``."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not self.is_dismissed.value:
            time.sleep(_POLL_SECONDS)
        return not self.is_dismissed.value
