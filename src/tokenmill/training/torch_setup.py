"""Configure torch's GPU memory allocator and ``torch.compile`` before a model is built.

``ParallelModel`` and the alignment jobs call these functions.
"""

import importlib
import shutil

import torch

from tokenmill.base import system
from tokenmill.base.environment import ALLOCATOR_VARIABLES, variable
from tokenmill.base.internals import has_internal
from tokenmill.errors import ConfigError
from tokenmill.kernels.checking.fast_paths import in_plain_mode

_COMPILERS = ("g++", "clang++", "c++")


def allow_varying_sizes(device: torch.device) -> None:
    """Turn on expandable segments in the GPU allocator, unless the user has configured the allocator.

    Packed examples and the rows of sharded experts differ in size in every pass, and would fragment fixed
    segments. Expandable segments stay off on WSL, where they have failed (pytorch/pytorch#192330), and on
    ROCm, where they have hung or given NaN (#192259, #195202). They also stay off in plain mode, which must
    rule out such faults, so call this within the job's ``job_scope``.
    """
    if device.type != "cuda" or torch.version.hip or system.IS_WSL or in_plain_mode():
        return
    is_set = any(map(variable, ALLOCATOR_VARIABLES))
    if not is_set and has_internal("torch._C._accelerator_setAllocatorSettings"):
        torch._C._accelerator_setAllocatorSettings("expandable_segments:True")


def skip_triton_hash() -> None:
    """Without a GPU, stop torch.compile from spending seconds on a hash of Triton's files.

    torch computes the hash for a cache key that it then drops if there is no GPU.
    """
    if not torch.cuda.is_available() and has_internal("torch._inductor.codecache"):
        vars(importlib.import_module("torch._inductor.codecache"))["triton_key"] = lambda: None


def check_compiler(device: torch.device) -> None:
    """Raise ConfigError if the device is a CPU and there is no C++ compiler for torch.compile."""
    if device.type == "cpu" and not any(map(shutil.which, _COMPILERS)):
        raise ConfigError(
            "torch.compile needs a C++ compiler on a CPU, and none was found",
            where="compile",
            expected=f"one of {', '.join(_COMPILERS)} on PATH",
            got="none",
            fix="install one, or --set jobs.JOB.config.parallel.compile=false",
        )
