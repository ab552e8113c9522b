"""Process-wide compute settings: threads, allocator and matmul precision."""

import contextlib
import gc
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType

import torch

from tokenmill.kernels.cpu.memory import keep_freed_memory
from tokenmill.parallel.devices import takes_gpu_paths, threads
from tokenmill.training.trainer_config import MatmulPrecision

__all__ = ["collecting_together", "compute_settings"]

_PRECISIONS: Mapping[MatmulPrecision, str] = MappingProxyType(
    {"exact": "highest", "tf32": "high", "bfloat16": "medium"}
)

_COLLECT_EVERY_STEPS = 100
_NEVER = 2**31 - 1


@contextlib.contextmanager
def compute_settings(device: torch.device, *, num_threads: int, products: MatmulPrecision) -> Iterator[None]:
    """Apply the settings and restore them on exit. On a CPU, the process keeps freed memory from now on.

    Args:
        device: the compute device.
        num_threads: CPU threads; their number determines the order of summation.
        products: precision of float32 matmuls.
    """
    precision = torch.get_float32_matmul_precision()
    if device.type == "cpu":
        keep_freed_memory()
    torch.set_float32_matmul_precision(_PRECISIONS[products])
    try:
        with threads(num_threads):
            yield
    finally:
        torch.set_float32_matmul_precision(precision)


@contextlib.contextmanager
def collecting_together(device: torch.device) -> Iterator[Callable[[int], None]]:
    """Yield a function to call after each step; on GPUs it starts Python's full garbage collections.

    One takes a tenth of a second, for which all ranks wait. If each chose its own moment, some rank of a
    thousand would always be collecting. Young objects are collected as usual.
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
