"""Check that a model fits into its device's memory before it is loaded.

``inference.loading`` calls this module, so that the user gets an error that suggests a smaller dtype,
quantization or tensor parallelism instead of running out of memory. Only the weights are counted.
"""

import contextlib
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import torch

from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import resolve_engine
from tokenmill.models.transformer_config import TransformerConfig

_BITS = {"float64": 64, "float32": 32, "bfloat16": 16, "int8": 8.5, "int6": 6.5, "int4": 5, "nf4": 4.5}
"""Bits per weight in each format, including the weight's share of its block's scales."""
_SMALLER_FORMATS = (
    ("bfloat16", ""),
    ("float32", "int8"),
    ("float32", "int4"),
    ("bfloat16", "int8"),
    ("bfloat16", "int4"),
)
"""The pairs of ``dtype`` and ``weights`` options to suggest, in this order, if a model does not fit."""
_TP_SIZES = (2, 4, 8)
"""The tensor parallel sizes to suggest."""
_MAX_WEIGHT_SHARE = 0.75
"""Largest share of a GPU's free memory that the weights may fill with a suggested ``tp``.

The KV cache needs the remaining memory.
"""


def weight_bytes(model: TransformerConfig, config: EngineConfig) -> int:
    """Estimate how many bytes a model's weights take with the given engine options."""
    config = resolve_engine(config) if config.dtype == "auto" else config
    if not config.weights:
        return int(model.num_parameters * _BITS[config.dtype] / 8)
    # The transformer blocks get the requested format. The embedding table and the other input parameters stay
    # in the engine's dtype, and the output layer is counted as int8.
    table_size = model.vocab_size * model.hidden_size
    num_tables = 1 if model.tied_embeddings else 2
    num_block_weights = model.num_parameters - model.num_input_parameters - table_size * num_tables
    input_bits = (table_size + model.num_input_parameters) * _BITS[config.dtype]
    return int((num_block_weights * _BITS[config.weights] + input_bits + table_size * _BITS["int8"]) / 8)


def check_memory(
    model: TransformerConfig,
    config: EngineConfig,
    *,
    where: str,
    num_ranks: int = 1,
    is_job: bool = False,
    packed_bytes: int = 0,
) -> None:
    """Reject a model whose weights alone need more memory than is available.

    On GPUs, each of the ``num_ranks`` ranks holds an equal share of the weights. On a CPU, the ranks share
    one memory. A job on a CPU always passes, because its executor restarts it with more memory.
    ``packed_bytes`` is the size of a GGUF file's weights, if they stay packed.

    Raises:
        ConfigError: the model does not fit. The message suggests options with which it would fit.
    """
    config = resolve_engine(config) if "auto" in (config.device, config.dtype) else config
    device = torch.device(config.device)
    is_gpu = device.type == "cuda"
    num_devices = num_ranks if is_gpu else 1
    needed = (packed_bytes or weight_bytes(model, config)) / num_devices
    free = free_bytes(device)
    if free is None or needed <= free or (is_job and not is_gpu):
        return

    # The model does not fit. Find options with which it would, spelled for a recipe or for a command.
    option_template = "--set jobs.JOB.config.engine.{}={}" if is_job else "--{} {}"
    candidates = _SMALLER_FORMATS if model.is_quantisable else _SMALLER_FORMATS[:1]
    format_sizes = [
        (weight_bytes(model, replace(config, dtype=dtype, weights=weights)) / num_devices, dtype, weights)
        for dtype, weights in candidates
        if dtype == "bfloat16" or not is_gpu
    ]
    suggestions = []
    for size, dtype, weights in format_sizes:
        if size <= free:
            weights_option = option_template.format("weights", weights) + " " if weights else ""
            suggestions.append(
                f"{option_template.format('dtype', dtype)} {weights_option}({size / 1e9:.3g} GB)"
            )
    total = needed * num_devices
    tp = next((tp for tp in _TP_SIZES if total / tp <= _MAX_WEIGHT_SHARE * free), 0)
    if is_gpu and tp:
        suggestions.insert(
            0, f"{option_template.format('tp', tp)} ({total / tp / 1e9:.3g} GB on each of {tp} GPUs)"
        )
    weight_format = "blocks" if packed_bytes else config.weights or config.dtype
    raise ConfigError(
        f"the model does not fit into the memory of {config.device}",
        where=where,
        expected=f"at most {free / 1e9:.3g} GB",
        got=f"{needed / 1e9:.3g} GB of weights in {weight_format}",
        fix=", or ".join(suggestions[:3]) or "use a smaller model, or a machine or a job with more memory",
    )


def free_bytes(device: torch.device, root: Path = Path("/")) -> int | None:
    """Return the bytes of memory available to this process on a device, or None if unknown."""
    if device.type == "cuda":
        unused = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
        return torch.cuda.mem_get_info(device)[0] + unused
    return min(_memory_limits(root), default=None) if device.type == "cpu" else None


def _memory_limits(root: Path) -> Iterator[int]:
    """Yield the machine's available memory and each cgroup memory limit of this process, in bytes.

    SLURM and containers set such limits. See cgroups(7).
    """
    for kibibytes in re.findall(r"MemAvailable: +(\d+)", _read_or_empty(root / "proc/meminfo")):
        yield 1024 * int(kibibytes)
    # A line is "ID:memory:/group" in cgroup v1 and "0::/group" in v2. The limits of parent groups apply too.
    for controller, group in re.findall(
        r"(?m)^\d+:(memory|):/(.*)$", _read_or_empty(root / "proc/self/cgroup")
    ):
        name = "memory.limit_in_bytes" if controller else "memory.max"
        for folder in (Path(group), *Path(group).parents):
            limit = _read_or_empty(root / "sys/fs/cgroup" / controller / folder / name).strip()
            if limit.isdigit():
                yield int(limit)


def _read_or_empty(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text()
    return ""
