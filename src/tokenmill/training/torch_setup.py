"""Prepares torch's GPU allocator and its compiler for a model."""

import importlib
import shutil

import torch

from tokenmill.base import system
from tokenmill.base.environment import ALLOCATOR_VARIABLES, variable
from tokenmill.base.internals import has_internal
from tokenmill.errors import ConfigError
from tokenmill.kernels.checking.fast_paths import in_plain_mode

__all__: list[str] = []

_COMPILERS = ("g++", "clang++", "c++")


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
