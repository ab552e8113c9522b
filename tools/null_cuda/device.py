"""Python's side of the stub: its counters, torch's choice of attention, and launches of Triton's kernels.

It replaces private functions of torch and Triton, so it holds for the versions of constraints.txt.
"""

import collections
import contextlib
import ctypes
import os
import types
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import triton
from torch import Tensor
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._python_dispatch import _disable_current_modes
from triton.backends.compiler import GPUTarget
from triton.runtime.autotuner import Autotuner
from triton.runtime.jit import JITFunction

__all__ = [
    "MAX_SHARED_BYTES",
    "STUB",
    "Counts",
    "allowed_configs",
    "check_launch",
    "counting",
    "trace",
    "triton_launches",
    "watch_attention",
]

STUB = ctypes.CDLL("libcuda.so.1")
triton_launches: collections.Counter[str] = collections.Counter()
"""Kernel -> its launches in this process."""
MAX_SHARED_BYTES = {"80": 166_912, "86": 101_376, "89": 101_376, "90": 232_448, "100": 232_448}
"""Of a thread block: CUDA C++ Programming Guide, technical specifications per compute capability."""
_MAX_GRID = 65_535


@dataclass
class Counts:
    """Work that the host gave to the GPU; the first fields are the counters of stub.c, in its order."""

    launches: int = 0
    """Kernels of torch and cuBLAS."""
    matmuls: int = 0
    stream_syncs: int = 0
    """Waits for a stream or an event."""
    device_syncs: int = 0
    uploads: int = 0
    upload_bytes: int = 0
    downloads: int = 0
    download_bytes: int = 0
    collectives: int = 0
    collective_bytes: int = 0
    splits: int = 0
    """Calls of ncclCommSplit."""
    graphs: int = 0
    """CUDA graphs captured."""
    replays: int = 0
    triton: int = 0
    """Launches of Triton's kernels."""
    peak_bytes: int = 0
    """Most memory in tensors, those from before included."""
    reserved_bytes: int = 0
    """Most memory that the allocator held."""

    @property
    def syncs(self) -> int:
        """Times that the host waited for the GPU."""
        return self.stream_syncs + self.device_syncs


_NAMES = list(vars(Counts()))
_COUNTERS = (ctypes.c_longlong * _NAMES.index("triton")).in_dll(STUB, "null_counts")


@contextlib.contextmanager
def counting() -> Iterator[Counts]:
    """Counts of a block, filled in when it ends."""
    before, counts = [*_COUNTERS, triton_launches.total()], Counts()
    torch.cuda.init()  # type: ignore[no-untyped-call]
    torch.cuda.reset_peak_memory_stats()
    yield counts
    for name, now, then in zip(_NAMES, [*_COUNTERS, triton_launches.total()], before, strict=False):
        setattr(counts, name, now - then)
    counts.peak_bytes, counts.reserved_bytes = (
        torch.cuda.max_memory_allocated(),
        torch.cuda.max_memory_reserved(),
    )


def trace(text: str) -> None:
    """Add a line to the stub's trace."""
    STUB.null_trace(b"%s", text.encode())


def watch_attention(*, computes: bool) -> None:
    """Make ``scaled_dot_product_attention`` fail where torch chooses its math kernel."""
    real = functional.scaled_dot_product_attention

    def attention(query: Tensor, key: Tensor, value: Tensor, **options: Any) -> Tensor:
        if not query.is_cuda:
            return real(query, key, value, **options)
        with _disable_current_modes():
            chosen = SDPBackend(torch._fused_sdp_choice(query, key, value, **options))
        if chosen == SDPBackend.MATH:
            raise RuntimeError(f"math attention, for {query.dtype} {tuple(query.shape)} {tuple(key.shape)}")
        # cuDNN needs a real device; the other fused kernels allocate the same
        with sdpa_kernel([SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION]):
            if not computes:
                return real(query, key, value, **options)
            with _disable_current_modes(), torch.no_grad():
                real(query, key, value, **options)  # for the checks of its arguments
        with sdpa_kernel(SDPBackend.MATH):
            return real(query, key, value, **options)

    functional.scaled_dot_product_attention = attention  # type: ignore[assignment]


def check_launch(function: Any, grid: Any, arguments: Sequence[Any], options: Mapping[str, Any]) -> str:
    """Refuse a launch as Triton would, or count it; returns the kernel's name."""
    name = f"{function.__module__.rpartition('.')[2]}.{function.__name__}"
    named = dict(zip(function.__code__.co_varnames, arguments, strict=False)) | dict(options)
    if any(isinstance(value, Tensor) and not value.is_cuda and value.numel() for value in named.values()):
        raise ValueError(f"{name}: Pointer argument cannot be accessed from Triton (cpu tensor?)")
    sizes = tuple(grid(named) if callable(grid) else grid)
    if any(size > _MAX_GRID for size in sizes[1:]):
        raise RuntimeError(f"{name}: Triton Error [CUDA]: invalid argument, grid {sizes}")
    triton_launches[name] += 1
    return name


def target_driver() -> Any:
    """A driver for Triton that knows the architecture and its limits."""
    target = GPUTarget("cuda", int(os.environ["NULL_GPU_ARCH"]), 32)
    properties = {"max_shared_mem": MAX_SHARED_BYTES[str(target.arch)], "multiprocessor_count": 132}
    return types.SimpleNamespace(
        utils=types.SimpleNamespace(get_device_properties=lambda _: properties),
        get_current_target=lambda: target,
        get_current_device=lambda: 0,
        get_current_stream=lambda _=0: 0,
    )


def allowed_configs(tuner: Any, arguments: Sequence[Any], options: Mapping[str, Any]) -> list[Any]:
    """Return the configs that an autotuner would try for a launch."""
    named = dict(zip(tuner.arg_names, arguments, strict=False))
    prune = tuner.early_config_prune
    return list(prune(tuner.configs, named, **options) if prune else tuner.configs)


def count_triton() -> None:
    """Let Triton's kernels be checked and counted, and neither compiled nor run."""
    tuned = set()
    launches = ctypes.c_longlong.in_dll(STUB, "null_triton_launches")

    def run(self: Any, *arguments: Any, grid: Any, warmup: bool, **options: Any) -> None:
        name = check_launch(self.fn, grid, arguments, options)
        if triton_launches[name] == 1:
            trace(f"firstlaunch {name}")
        STUB.null_trace(b"launch")
        launches.value += 1

    def tune(self: Any, *arguments: Any, **options: Any) -> None:
        named = dict(zip(self.arg_names, arguments, strict=False))
        key = (self.base_fn.__name__, *((named | options).get(name) for name in self.keys))
        configs = allowed_configs(self, arguments, options)
        if key not in tuned and len(configs) > 1:
            tuned.add(key)
            torch.cuda.synchronize()  # as triton.testing.do_bench does for every config
        self.fn.run(*arguments, **options, **configs[0].all_kwargs())

    JITFunction.run, Autotuner.run = run, tune
    triton.runtime.driver.set_active(target_driver())
