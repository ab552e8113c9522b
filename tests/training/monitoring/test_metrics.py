"""Training metrics: MFU, remaining time, the log line, and the plots of the report."""

import torch

from tokenmill.training.monitoring.metrics import (
    format_log_line,
    model_flops_utilization,
    peak_flops,
    peak_memory_bytes,
)
from tokenmill.training.step_clock import TimeLeft

RECORD = {
    "step": 3,
    "loss": 2.5,
    "learning_rate": 1e-3,
    "gradient_norm": 0.75,
    "tokens_per_second": 1000.0,
    "tokens_per_second_per_rank": 500.0,
    "mfu": "unknown",
    "peak_memory_bytes": 2_000_000_000,
    "heldout_loss": None,
}


def test_mfu_is_unknown_on_cpu_and_otherwise_a_ratio_of_peak_flops() -> None:
    assert peak_flops(torch.device("cpu"), torch.float32) is None
    assert model_flops_utilization(1e12, None) == "unknown"
    assert model_flops_utilization(494.5e12, 989e12) == 0.5


def test_remaining_time_estimate_uses_recent_steps_and_ignores_the_first() -> None:
    now = 0.0
    left = TimeLeft(clock=lambda: now)
    seconds = []
    for step in range(1, 101):
        now += 500.0 if step == 1 else 2.0 if step < 50 else 4.0
        seconds.append(left.after_step(step * 1024, 100 * 1024))
    assert seconds[:3] == [None] * 3
    assert seconds[3] == 96 * 2.0  # without the first step, which compiles
    assert seconds[79] == 20 * 4.0
    assert seconds[-1] == 0.0


def test_remaining_time_estimate_resets_after_rollback_to_a_checkpoint() -> None:
    now = 0.0
    left = TimeLeft(clock=lambda: now)
    for step in (1, 2, 3, 4, 5, 6, 2, 3, 4):
        now += 1000.0  # each longer than the window
        seconds = left.after_step(step, 10)
    assert seconds is None
    now += 1000.0
    assert left.after_step(5, 10) == 5000.0


def test_training_log_line_has_expected_format() -> None:
    line = format_log_line(RECORD, 10)
    assert line == (
        "step 3/10  loss 2.5000  learning rate 0.001  gradient norm 0.750  tokens/s 1000  per rank 500  "
        "MFU unknown  memory 2.00 GB"
    )
    assert "MFU 41.2%" in format_log_line({**RECORD, "mfu": 0.412}, 10)


def test_peak_memory_on_cpu_is_in_a_plausible_range() -> None:
    assert 10e6 < peak_memory_bytes(torch.device("cpu")) < 1e12
