"""Process-wide compute settings: threads, allocator and matmul precision."""

import contextlib
import gc
import importlib
import shutil
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType

import torch

from tokenmill.base import system
from tokenmill.base.environment import ALLOCATOR_VARIABLES, variable
from tokenmill.base.internals import has_internal
from tokenmill.errors import ConfigError
from tokenmill.kernels.checking.fast_paths import in_plain_mode
from tokenmill.kernels.cpu.memory import keep_freed_memory
from tokenmill.parallel.devices import takes_gpu_paths, threads
from tokenmill.training.trainer_config import MatmulPrecision

__all__ = ["allow_varying_sizes", "check_compiler", "collecting_together", "compute_settings"]

_PRECISIONS: Mapping[MatmulPrecision, str] = MappingProxyType(
    {"exact": "highest", "tf32": "high", "bfloat16": "medium"}
)

_COMPILERS = ("g++", "clang++", "c++")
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


def allow_varying_sizes(device: torch.device) -> None:
    """Let a GPU's allocator grow its segments, unless the user has set its options.

    Packed examples and the rows of sharded experts differ in every pass, and would fragment fixed segments.
    Such segments have failed on WSL (pytorch/pytorch#192330), and have hung or given NaN on ROCm (#192259,
    #195202). Plain mode must rule out such faults too, so call this within the job's ``job_scope``.
    """
    if device.type != "cuda" or torch.version.hip or system.IS_WSL or in_plain_mode():
        return
    is_set = any(map(variable, ALLOCATOR_VARIABLES))
    if not is_set and has_internal("torch._C._accelerator_setAllocatorSettings"):
        torch._C._accelerator_setAllocatorSettings("expandable_segments:True")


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


def skip_triton_hash() -> None:
    """Spare torch.compile seconds of hashing Triton's files, for a cache key that it drops without a GPU."""
    if not torch.cuda.is_available() and has_internal("torch._inductor.codecache"):
        vars(importlib.import_module("torch._inductor.codecache"))["triton_key"] = lambda: None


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
