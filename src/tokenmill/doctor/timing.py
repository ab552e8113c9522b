"""Time work on a device for the doctor's checks, with little influence from other processes."""

import time
from collections.abc import Callable

import torch

from tokenmill.base import system

_NUM_WINDOWS = 6
_GPU_CALLS = 8
"""Number of calls between two synchronizations, so that a GPU does not wait for the host."""


def synchronize(device: torch.device) -> None:
    """Wait for the work that is queued on a device."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def sustained_rate(work: Callable[[], object], device: torch.device, seconds: float) -> tuple[float, float]:
    """Call ``work`` repeatedly for ``seconds``, and measure its sustained rate.

    The time is split into windows. The first half of them is warm-up, because a GPU throttles after a while.
    On a CPU, time spent waiting for a core is subtracted, so that a busy machine does not look slow.

    Returns:
        The calls per second in the best remaining window, and the share of the time spent waiting for a core.
    """
    work()
    synchronize(device)
    calls_per_sync = _GPU_CALLS if device.type == "cuda" else 1
    rates = []
    start = time.perf_counter()
    queued_at_start = system.read_queued_seconds()
    for _ in range(_NUM_WINDOWS):
        window_start = time.perf_counter()
        queued_at_window_start = system.read_queued_seconds()
        num_calls = 0
        while not num_calls or time.perf_counter() < window_start + seconds / _NUM_WINDOWS:
            for _ in range(calls_per_sync):
                work()
            synchronize(device)
            num_calls += calls_per_sync
        waited_seconds = (
            system.read_queued_seconds() - queued_at_window_start if device.type == "cpu" else 0.0
        )
        rates.append(num_calls / (time.perf_counter() - window_start - waited_seconds))
    waiting_share = (system.read_queued_seconds() - queued_at_start) / (time.perf_counter() - start)
    return max(rates[_NUM_WINDOWS // 2 :]), waiting_share


def best_seconds(work: Callable[[], object], device: torch.device, *, repeats: int) -> float:
    """Return the seconds of the fastest of ``repeats`` calls of ``work``, after one warm-up call."""
    times = []
    for _ in range(repeats + 1):
        synchronize(device)
        start = time.perf_counter()
        work()
        synchronize(device)
        times.append(time.perf_counter() - start)
    return min(times[1:])
