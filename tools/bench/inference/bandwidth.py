"""The speed at which threads can read memory, which limits the decoding of one sequence."""

import functools
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from tokenmill.kernels.cpu.machine_code import INTS, Code, compile_function, host

MIN_BYTES = 1 << 30
STREAMS = (1, 2, 4, 8)
"""Runs of memory that a thread reads at once; the best number depends on the processor."""
NUM_ROUNDS = 5
LINE_BYTES = 64
AHEAD_BYTES = 1024


def cache_bytes() -> int:
    """Return the size of all caches of all processors together; 0 if the system does not list them."""
    sizes = {}
    for file in Path("/sys/devices/system/cpu").glob("cpu*/cache/index*/size"):
        users = file.with_name("shared_cpu_list").read_text()
        sizes[file.parent.name, users] = 1024 * int(file.read_text().strip().removesuffix("K"))
    return sum(sizes.values())


def read_bandwidth(threads: int) -> float:
    """Return the bytes per second of the fastest of several reads of far more memory than the caches hold."""
    # An odd number of lines keeps the streams in different sets of the caches.
    num_lines = max(MIN_BYTES, 8 * cache_bytes()) // (threads * max(STREAMS) * LINE_BYTES) | 1
    size = num_lines * max(STREAMS) * LINE_BYTES
    kernels = {count: compile_function(functools.partial(_read, streams=count), host()) for count in STREAMS}
    seconds = []
    with ThreadPoolExecutor(threads) as pool:
        # Pages that were never written would all be one page of zeros.
        parts = list(pool.map(lambda _: np.ones(size + LINE_BYTES, np.uint8), range(threads)))
        addresses = [part.ctypes.data + -part.ctypes.data % LINE_BYTES for part in parts]
        for count in STREAMS * NUM_ROUNDS:
            began = time.perf_counter()
            list(pool.map(kernels[count], addresses, [size // count] * threads))
            seconds.append(time.perf_counter() - began)
    return threads * size / min(seconds)


def _read(code: Code, address: Any, stream_bytes: Any, *, streams: int) -> None:
    """Emit a sum of consecutive streams; it is stored, so that the compiler keeps the loads."""

    def one_line(offset: Any, total: Any) -> list[Any]:
        for stream in range(streams):
            line = code.at(code.at(address, stream, stream_bytes), offset)
            code.prefetch(code.at(line, AHEAD_BYTES), 1)
            total = code.builder.add(total, code.load(line, INTS))
        return [total]

    [total] = code.loop((0, stream_bytes, LINE_BYTES), one_line, [INTS(None)])
    code.store(code.at(address, 0), total)
