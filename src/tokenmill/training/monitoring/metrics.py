"""Compute the model FLOPs utilization (MFU) and peak memory of training, and format its log lines.

The monitors of pretraining and alignment use this module. Unknown values are reported as unknown, never
guessed.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import torch

from tokenmill.base import system
from tokenmill.models.dtypes import dtype_name
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.training.planning.calibration import describe_gpu

PEAK_FLOPS: Mapping[tuple[str, torch.dtype], float] = MappingProxyType(
    {
        # NVIDIA's data sheets, dense tensor cores
        ("NVIDIA H100 80GB HBM3", torch.bfloat16): 989e12,
        ("NVIDIA H200", torch.bfloat16): 989e12,
        ("NVIDIA B200", torch.bfloat16): 2250e12,
        ("NVIDIA GH200 120GB", torch.bfloat16): 989e12,
        ("NVIDIA GH200 480GB", torch.bfloat16): 989e12,
        ("NVIDIA H100 PCIe", torch.bfloat16): 756e12,
        ("NVIDIA A100-SXM4-80GB", torch.bfloat16): 312e12,
        ("NVIDIA A100-SXM4-40GB", torch.bfloat16): 312e12,
        # See the files of these GPUs in configs/hardware.
        ("NVIDIA A100-SXM-64GB", torch.bfloat16): 354e12,
        ("AMD Instinct MI250X", torch.bfloat16): 191.5e12,
    }
)
"""Peak FLOP/s by device name and dtype, used if the run has no description of its GPUs."""


def peak_flops(device: torch.device, dtype: torch.dtype, hardware: Hardware | None = None) -> float | None:
    """Return the peak FLOP/s of a GPU, or None for a CPU or an unknown GPU.

    The value comes from ``hardware``, as in a plan, if that describes this kind of GPU. Otherwise it comes
    from ``PEAK_FLOPS``.
    """
    if device.type != "cuda":
        return None
    gpu = describe_gpu(hardware, device)
    return gpu.peak_flops.get(dtype_name(dtype)) or PEAK_FLOPS.get((gpu.device_name, dtype))


def mean_flops_per_token(model: TransformerConfig, lengths: Mapping[int, int], *, is_causal: bool) -> float:
    """Return the mean FLOPs per token if attention stays within documents.

    ``lengths`` maps each document length to the number of documents with that length.
    """
    total = 0.0
    # The FLOPs are linear in the length on either side of the sliding window, so two means suffice.
    for is_long in (False, True):
        tokens_by_length = {
            length: length * count
            for length, count in lengths.items()
            if (length > model.sliding_window) == is_long
        }
        if num_tokens := sum(tokens_by_length.values()):
            # The mean document length as a token sees it, so weighted by tokens.
            mean_length = round(
                sum(length * tokens for length, tokens in tokens_by_length.items()) / num_tokens
            )
            total += num_tokens * model.flops_per_token(mean_length, is_causal=is_causal)
    return total / sum(length * count for length, count in lengths.items())


def model_flops_utilization(flops_per_second: float, peak: float | None) -> float | str:
    """Return the model FLOP/s as a fraction of the peak (arXiv:2204.02311, appendix B).

    >>> model_flops_utilization(1.0, None)
    'unknown'
    """
    return "unknown" if peak is None else flops_per_second / peak


def peak_memory_bytes(device: torch.device) -> int:
    """Return the peak memory so far: allocated on the GPU, or resident in this process."""
    if device.type == "cuda":
        return int(torch.cuda.max_memory_allocated(device))
    return system.max_rss_bytes()


def format_log_line(record: Mapping[str, Any], num_steps: int) -> str:
    """Format a metrics record as a log line."""
    return (
        f"step {record['step']}/{num_steps}"
        f"  loss {_format(record['loss'], '.4f')}"
        f"  learning rate {record['learning_rate']:.3g}"
        f"  gradient norm {_format(record['gradient_norm'], '.3f')}"
        f"  tokens/s {record['tokens_per_second']:.0f}"
        f"  per rank {record['tokens_per_second_per_rank']:.0f}"
        f"  MFU {_format(record['mfu'], '.1%')}"
        f"  memory {record['peak_memory_bytes'] / 1e9:.2f} GB"
    ) + "".join(f"  {key} {_format(record[key], '.4g')}" for key in _custom_keys(record))


def _custom_keys(record: Mapping[str, Any]) -> list[str]:
    """Return the keys of named held-out sets, custom losses and callbacks, which are those with a slash."""
    return sorted(key for key in record if "/" in key)


def _format(value: float | str | None, form: str) -> str:
    if value is None:
        return "unknown"
    return value if isinstance(value, str) else format(value, form)
