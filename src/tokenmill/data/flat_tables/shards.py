"""Process the shards of a table in parallel, in worker processes.

``writing`` uses ``map_shards`` to survey and convert shards while it writes the results in order.
"""

import collections
import contextlib
import gc
import multiprocessing
import os
import signal
from collections.abc import Callable, Generator, Iterable, Iterator
from multiprocessing.connection import Connection
from typing import Any, Protocol

from tokenmill.base.system import end_with_parent
from tokenmill.data.flat_tables.batches import RowBatch
from tokenmill.errors import TokenmillError
from tokenmill.executors.main_module import start_process, without_main_module


class TableShard(Protocol):
    """A range of consecutive rows that fits into memory."""

    def read_batches(self) -> list[RowBatch]:
        """Read the shard's rows, in batches."""


ShardFunction = Callable[[TableShard], Any]


def map_shards(function: ShardFunction, shards: Iterable[TableShard], num_workers: int) -> Generator[Any]:
    """Apply a function to each shard, and yield the results in order.

    With fewer than two workers, this process does the work. Each worker has one shard at a time, so that
    results do not pile up behind a slow output.
    """
    if num_workers < 2:
        yield from (_call_without_collector(function, shard) for shard in shards)
        return
    with contextlib.ExitStack() as stack:
        busy: collections.deque[Connection] = collections.deque()
        for shard in shards:
            # Start workers until there are enough. After that, wait for the worker with the oldest shard.
            if len(busy) < num_workers:
                worker = stack.enter_context(_start_worker(function))
                finished = []
            else:
                worker = busy.popleft()
                finished = [_receive(worker)]
            with _reporting_death():
                worker.send(shard)
            busy.append(worker)
            # Yield only after sending the next shard, so that the worker is busy while the caller writes.
            yield from finished
        yield from map(_receive, busy)


@contextlib.contextmanager
def _start_worker(function: ShardFunction) -> Iterator[Connection]:
    """Start a worker process, yield the connection to it, and kill the worker on exit."""
    context = multiprocessing.get_context("spawn")  # a fork would copy the locks of Arrow's threads
    own_end, worker_end = context.Pipe()
    process = context.Process(target=_serve, args=(function, worker_end, os.getpid()), daemon=True)
    with worker_end, without_main_module():
        start_process(process)
    try:
        yield own_end
    finally:
        process.kill()  # safe, since a worker writes no files
        process.join()
        own_end.close()


def _serve(function: ShardFunction, connection: Connection, parent: int) -> None:
    """Run a worker's loop: receive a shard, and send back its result or its ``TokenmillError``."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends its workers
    end_with_parent(parent)
    while True:
        shard = connection.recv()
        try:
            result = _call_without_collector(function, shard)
        except TokenmillError as error:
            result = error
        connection.send(result)


def _receive(worker: Connection) -> Any:
    with _reporting_death():
        result = worker.recv()
    if isinstance(result, TokenmillError):
        raise result
    return result


@contextlib.contextmanager
def _reporting_death() -> Iterator[None]:
    """Turn a broken connection to a worker into an error for the user."""
    try:
        yield
    except (EOFError, OSError) as error:
        raise TokenmillError(
            "a worker process that converts rows has died, perhaps for lack of memory",
            fix="repeat the command on a machine with more free memory",
        ) from error


def _call_without_collector(function: ShardFunction, shard: TableShard) -> Any:
    """Call ``function`` on a shard with the garbage collector turned off.

    Rows have no reference cycles, and searching them for garbage would double the time to parse them.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return function(shard)
    finally:
        if was_enabled:
            gc.enable()
