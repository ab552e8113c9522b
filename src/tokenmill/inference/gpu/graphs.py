"""CUDA graphs for decode steps: hundreds of kernels are captured once, and launched by one call.

``GpuDecoder`` replays these graphs. A graph replays its kernels with the same addresses and sizes. All inputs
are therefore copied into one fixed buffer, the output is written to another, and batches are padded to a few
sizes, the *buckets*.
"""

import contextlib
import functools
import gc
from collections.abc import Callable, Iterator

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from tokenmill.inference.uploads import staged
from tokenmill.kernels.jit import divide_up, power_of_two

MAX_GRAPH_TOKENS = 1024
"""The largest bucket. A larger pass keeps the GPU busy for longer than the host needs to launch it."""
_BUCKET_STEP = 64
_MIN_INPUTS = 1 << 20
"""Initial length of the input buffer, which grows when a pass needs more."""


def bucket(num_tokens: int) -> int:
    """Return the size that a batch is padded to: a power of two up to 64, then a multiple of 64.

    >>> [bucket(size) for size in (1, 3, 33, 65, 256, 257)]
    [1, 4, 64, 128, 256, 320]
    """
    return min(power_of_two(num_tokens), divide_up(num_tokens, _BUCKET_STEP) * _BUCKET_STEP)


class Graphs:
    """The CUDA graphs of one model, each captured on first use of its bucket. They share a memory pool.

    Args:
        like_h: a tensor with the shape, dtype and device of one output row.
    """

    def __init__(self, like_h: Tensor) -> None:
        self._outputs = like_h.new_empty(MAX_GRAPH_TOKENS, len(like_h))
        self._inputs = like_h.new_empty(_MIN_INPUTS, dtype=torch.int64)
        self._stream = _capture_stream(like_h.device)
        self._graphs: dict[int, torch.cuda.CUDAGraph] = {}
        self._pool = torch.cuda.graph_pool_handle()

    def clear(self) -> None:
        """Drop all graphs, for example because a tensor that they read has moved."""
        self._graphs.clear()
        self._pool = torch.cuda.graph_pool_handle()  # the old pool is destroyed with its last graph

    def run(self, size: int, inputs: npt.NDArray[np.int64], forward: Callable[[Tensor], Tensor]) -> Tensor:
        """Replay the graph of a bucket, and return its output [size, H], valid until the next call.

        Args:
            size: the bucket.
            inputs: copied to the start of the buffer that ``forward`` gets.
            forward: the forward pass. It is called only for a new bucket, once to warm up and once to
                capture. It must not synchronize or read values from the host.
        """
        if len(inputs) > len(self._inputs):
            self.clear()
            self._inputs = self._inputs.new_empty(power_of_two(len(inputs)))
        self._inputs[: len(inputs)].copy_(staged(inputs, self._inputs.device), non_blocking=True)
        if size not in self._graphs:
            self._graphs[size] = self._capture(size, forward)
        self._graphs[size].replay()
        return self._outputs[:size]

    def _capture(self, size: int, forward: Callable[[Tensor], Tensor]) -> torch.cuda.CUDAGraph:
        # A warm-up pass compiles and loads kernels, and creates cuBLAS's workspace and NCCL's connections.
        self._stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(self._stream):
            forward(self._inputs)
        torch.cuda.current_stream().wait_stream(self._stream)
        graph = torch.cuda.CUDAGraph()
        # With thread_local, CUDA calls from other threads, such as NCCL's watchdog, do not abort the capture.
        with (
            _without_gc(),
            # After a failed capture, torch.cuda.graph does not leave the stream.
            torch.cuda.stream(self._stream),
            torch.cuda.graph(graph, self._pool, self._stream, capture_error_mode="thread_local"),
        ):
            self._outputs[:size].copy_(forward(self._inputs))
        return graph


@contextlib.contextmanager
def _without_gc() -> Iterator[None]:
    """Pause the garbage collector: it might destroy an older graph, which is an error during a capture."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@functools.cache
def _capture_stream(device: torch.device) -> torch.cuda.Stream:
    """Return the one stream that all captures on a device use.

    torch keeps a cuBLAS workspace for each stream until the process ends, so new streams would leak memory.
    """
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]  # torch's
