"""Optional import of ``fla-core``, the kernels of flash-linear-attention, and the rule for using them.

``gated_delta`` and ``ssd`` call them. Shape letters: B batch, S positions, N heads.
"""

import functools
import importlib
import importlib.util
import logging
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from tokenmill.kernels.checks import LibraryCheck, passes
from tokenmill.kernels.jit import triton_obstacle, use_triton

__all__ = ["CHECK_LENGTH", "check_resets", "fla_ops", "has_fla", "use_fla", "with_resets"]

CHECK_LENGTH = 500
"""Positions of a check. Kernels are tuned at their first launch, so it must keep a GPU busy."""
_MIN_LENGTH = 64
"""Shorter pieces, such as those of decoding, gain nothing from chunks."""
_MAX_GRID = 65_535
_RESET_LOG_DECAY = -30.0

_log = logging.getLogger("tokenmill.kernels")


def fla_ops() -> Any:
    """Return the module ``fla.ops``; its first import takes seconds."""
    return importlib.import_module("fla.ops")


def has_fla() -> bool:
    """Return whether the package is installed, and Triton can launch its kernels on the current GPU."""
    return importlib.util.find_spec("fla") is not None and not triton_obstacle()


def use_fla(check: LibraryCheck, values: Tensor, *others: Tensor) -> bool:
    """Return whether the kernel of a check is to take values [B, S, N, …] with their queries and keys.

    It takes only bfloat16, since it would multiply float32 as TF32.
    """
    batch, length, num_heads = values.shape[:3]
    if length < _MIN_LENGTH or batch * num_heads > _MAX_GRID or not use_triton(values, *others):
        return False
    if any(each.dtype != torch.bfloat16 for each in (values, *others)) or not _load():
        return False
    if torch.is_inference_mode_enabled():  # most of the compilation is for the backward pass
        check = replace(check, name=f"{check.name}, forward", has_gradients=False)
    return passes(check, values.device)


@functools.cache
def _load() -> bool:
    """Import the package or warn, in the caller's thread: on Blackwell it gives that thread an allocator."""
    try:
        fla_ops()
    except Exception as error:  # it is missing, or does not suit this torch or Triton
        _log.warning(
            "warning: the scans of Gated DeltaNet and Mamba-2 are several times slower without fla-core "
            "(%s: %s); to get its kernels: pip install 'tokenmill[fla]'",
            *(type(error).__name__, error),
        )
        return False
    return True


def with_resets(log_decay: Tensor, resets: Tensor | None) -> Tensor:
    """Return log decays [B, S, N] in float32 that erase the state where ``resets`` [B, S] is True.

    The share that is left is a millionth of float32's rounding error. A still smaller one would cost
    precision, since the kernels subtract running sums of these values. The library's ``cu_seqlens`` would
    make the host wait for the GPU, and needs an initial and a final state for every document.
    """
    log_decay = log_decay.float()
    return log_decay if resets is None else log_decay.masked_fill(resets[..., None], _RESET_LOG_DECAY)


def check_resets(values: Tensor) -> Tensor:
    """Return the resets [1, S] of a check: three documents, of which the second has one token."""
    length = values.shape[1]
    return torch.arange(length, device=values.device)[None] // 2 == length // 3
