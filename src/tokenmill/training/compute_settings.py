"""Process-wide compute settings: threads, allocator and matmul precision."""

import contextlib
import shutil
from collections.abc import Iterator, Mapping
from types import MappingProxyType

import torch

from tokenmill.errors import ConfigError
from tokenmill.kernels.cpu.memory import keep_freed_memory
from tokenmill.parallel.devices import threads
from tokenmill.training.trainer_config import MatmulPrecision

__all__ = ["compute_settings"]

_PRECISIONS: Mapping[MatmulPrecision, str] = MappingProxyType(
    {"exact": "highest", "tf32": "high", "bfloat16": "medium"}
)

_COMPILERS = ("g++", "clang++", "c++")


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


def check_compiler(device: torch.device) -> None:
    """Raise ConfigError if the device is a CPU and there is no C++ compiler for torch.compile."""
    if device.type == "cpu" and not any(map(shutil.which, _COMPILERS)):
        raise ConfigError(
            "blocks cannot be compiled for a CPU without a compiler for C++",
            where="compile",
            expected=f"one of {', '.join(_COMPILERS)} on PATH",
            got="none",
            fix="install one, or --set jobs.JOB.config.parallel.compile=false",
        )
