"""CUDA graphs: a pass of some hundred kernels is recorded once, and then started by one call.

A graph replays its kernels with the same addresses and sizes. So all inputs are copied to one buffer, the
output is written to another, and batches are padded to a few sizes, the buckets.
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

__all__ = ["MAX_GRAPH_TOKENS", "Graphs", "bucket"]

MAX_GRAPH_TOKENS = 1024
"""Largest bucket; a larger pass takes the GPU longer than the host needs to launch it."""
_BUCKET_STEP = 64
_MIN_INPUTS = 1 << 20


def bucket(num_tokens: int) -> int:
    """Padded size of a batch.

    >>> [bucket(size) for size in (1, 3, 33, 65, 256, 257)]
    [1, 4, 64, 128, 256, 320]
    """
    return min(power_of_two(num_tokens), divide_up(num_tokens, _BUCKET_STEP) * _BUCKET_STEP)


class Graphs:
    """Graphs of one model, each captured when its bucket is first used; they share a memory pool.

    Args:
        like_h: a row of the output.
    """

    def __init__(self, like_h: Tensor) -> None:
        self._outputs = like_h.new_empty(MAX_GRAPH_TOKENS, len(like_h))
        self._inputs = like_h.new_empty(_MIN_INPUTS, dtype=torch.int64)
        self._stream = _capture_stream(like_h.device)
        self._graphs: dict[int, torch.cuda.CUDAGraph] = {}
        self._pool = torch.cuda.graph_pool_handle()

    def clear(self) -> None:
        """Drop all graphs, because a tensor that they read has moved."""
        self._graphs.clear()
        self._pool = torch.cuda.graph_pool_handle()  # a pool ends with its last graph

    def run(self, size: int, inputs: npt.NDArray[np.int64], forward: Callable[[Tensor], Tensor]) -> Tensor:
        """Output [size, H] of ``forward``, valid until the next call.

        Args:
            size: the bucket.
            inputs: copied to the start of the buffer that ``forward`` gets.
            forward: called for a new bucket alone, and then twice; must not synchronise or read the host.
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
        # A first pass compiles and loads kernels, and makes cuBLAS's workspace and NCCL's connections.
        self._stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(self._stream):
            forward(self._inputs)
        torch.cuda.current_stream().wait_stream(self._stream)
        graph = torch.cuda.CUDAGraph()
        # thread_local: calls of other threads, such as NCCL's watchdog, must not end the capture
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
    """One stream for all captures: torch keeps a cuBLAS workspace for each stream until the process ends."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]  # torch's
