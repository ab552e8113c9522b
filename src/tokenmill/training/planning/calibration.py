"""Measure the hardware of this machine.

A job calls ``describe_gpu`` to learn its GPU's memory. ``tokenmill plan --hardware this`` calls
``measure_hardware``, which times a matmul and a memory copy.
"""

import time
from collections.abc import Callable
from dataclasses import replace

import torch

from tokenmill.errors import ConfigError
from tokenmill.parallel.devices import threads
from tokenmill.run_folder.jobs.hardware import Hardware


def describe_gpu(planned: Hardware | None, device: torch.device) -> Hardware:
    """Return a hardware description of a GPU, with its real name and memory.

    The other values come from ``planned`` if that describes this kind of GPU, and are unknown otherwise.
    """
    gpu = torch.cuda.get_device_properties(device)
    if planned is None or planned.device_name not in ("", gpu.name):
        planned = Hardware(name="")
    return replace(planned, device_name=gpu.name, memory_bytes=gpu.total_memory)


def measure_hardware(hardware: Hardware, dtype: str, num_threads: int, *, is_gpu: bool) -> Hardware:
    """Return ``hardware`` with this machine's best speeds and its GPU's memory. Takes a second or two.

    Raises:
        ConfigError: the job needs a GPU and this machine has none.
    """
    if is_gpu and not torch.cuda.is_available():
        raise ConfigError(
            "this machine has no GPU to measure",
            where="--hardware this",
            fix="pass a description of the GPU to --hardware instead",
        )
    device = torch.device("cuda" if is_gpu else "cpu")
    if is_gpu:
        gpu = describe_gpu(hardware, device)
        hardware = replace(hardware, memory_bytes=gpu.memory_bytes, reserved_bytes=gpu.reserved_bytes)
    with threads(num_threads):
        size = 8192 if is_gpu else 768
        matrix = torch.randn(size, size, device=device).to(getattr(torch, dtype))
        block = torch.empty(1 << (30 if is_gpu else 25), dtype=torch.uint8, device=device)
        matmul_seconds = _best_seconds(lambda: matrix @ matrix, device)
        copy_seconds = _best_seconds(block.clone, device)
    return replace(
        hardware,
        peak_flops={**hardware.peak_flops, dtype: 2 * size**3 / matmul_seconds},
        efficiency=1.0,
        attention_efficiency=1.0 if not is_gpu else hardware.attention_efficiency / hardware.efficiency,
        memory_bandwidth=2 * block.numel() / copy_seconds,
    )


def _best_seconds(work: Callable[[], object], device: torch.device) -> float:
    """Return the shortest time of eight calls of ``work``."""
    best = float("inf")
    for _ in range(8):
        start = time.perf_counter()
        work()
        if device.type == "cuda":
            torch.cuda.synchronize()
        best = min(best, time.perf_counter() - start)
    return best
