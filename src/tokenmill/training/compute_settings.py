"""Process-wide compute settings: threads, allocator and matmul precision."""

import contextlib
import gc
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType

import torch

from tokenmill.kernels.cpu.memory import keep_freed_memory
from tokenmill.parallel.devices import takes_gpu_paths, threads
from tokenmill.training.trainer_config import MatmulPrecision

_PRECISIONS: Mapping[MatmulPrecision, str] = MappingProxyType(
    {"exact": "highest", "tf32": "high", "bfloat16": "medium"}
)

_COLLECT_EVERY_STEPS = 100
_NEVER = 2**31 - 1
"""A threshold so high that Python never starts a full garbage collection by itself."""


@contextlib.contextmanager
def compute_settings(device: torch.device, *, num_threads: int, products: MatmulPrecision) -> Iterator[None]:
    """Set the thread count and the matmul precision, and restore them on exit.

    On a CPU, the allocator is also told to keep freed memory, for the rest of the process.

    Args:
        device: the compute device.
        num_threads: the number of CPU threads, which determines the order of summation.
        products: the precision of float32 matmuls.
    """
    previous_precision = torch.get_float32_matmul_precision()
    if device.type == "cpu":
        keep_freed_memory()
    torch.set_float32_matmul_precision(_PRECISIONS[products])
    try:
        with threads(num_threads):
            yield
    finally:
        torch.set_float32_matmul_precision(previous_precision)


@contextlib.contextmanager
def collecting_together(device: torch.device) -> Iterator[Callable[[int], None]]:
    """Make all GPU ranks run Python's full garbage collections at the same steps.

    Yields a function to call after each step. A full collection takes a tenth of a second, for which all
    ranks wait. If each rank chose its own moment, one of a thousand ranks would always be collecting. Young
    objects are collected as usual.
    """
    young, middle, old = gc.get_threshold()

    def collect(step: int) -> None:
        if takes_gpu_paths(device) and step % _COLLECT_EVERY_STEPS == 0:
            gc.collect()

    gc.set_threshold(young, middle, _NEVER if takes_gpu_paths(device) else old)
    try:
        yield collect
    finally:
        gc.set_threshold(young, middle, old)
