"""Speed of this machine, measured: hardware for an outlook."""

import time
from collections.abc import Callable
from dataclasses import replace

import torch

from tokenmill.errors import ConfigError
from tokenmill.executors.estimate import Hardware


def measured(hardware: Hardware, dtype: str, num_threads: int, *, is_gpu: bool) -> Hardware:
    """A description with speeds of this machine: the best of some products and copies; a second or two.

    Raises:
        ConfigError: it has no GPU, and the job wants one.
    """
    if is_gpu and not torch.cuda.is_available():
        raise ConfigError(
            "there is no GPU to measure here", where="--hardware this", fix="name a description of the GPU"
        )
    device = torch.device("cuda" if is_gpu else "cpu")
    before = torch.get_num_threads()
    torch.set_num_threads(num_threads)
    try:
        size = 8192 if is_gpu else 768
        left = torch.randn(size, size, device=device).to(getattr(torch, dtype))
        block = torch.empty(1 << (30 if is_gpu else 25), dtype=torch.uint8, device=device)
        products = _best_seconds(lambda: left @ left, device)
        copies = _best_seconds(block.clone, device)
    finally:
        torch.set_num_threads(before)
    return replace(
        hardware,
        peak_flops={**hardware.peak_flops, dtype: 2 * size**3 / products},
        efficiency=1.0,
        attention_efficiency=1.0 if not is_gpu else hardware.attention_efficiency / hardware.efficiency,
        memory_bandwidth=2 * block.numel() / copies,
    )


def _best_seconds(work: Callable[[], object], device: torch.device) -> float:
    best = float("inf")
    for _ in range(8):
        began = time.perf_counter()
        work()
        if device.type == "cuda":
            torch.cuda.synchronize()
        best = min(best, time.perf_counter() - began)
    return best
