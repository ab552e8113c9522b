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

from tokenmill.base.installer import extra_hint
from tokenmill.kernels.checking.fast_paths import is_off, is_on
from tokenmill.kernels.jit import triton_obstacle, use_triton
from tokenmill.kernels.libraries.checks import LibraryCheck, passes

__all__: list[str] = []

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


def run_fla(name: str, *arguments: Tensor, **options: Any) -> tuple[Tensor, Tensor]:
    """Return the output and the final state of a function in ``fla.ops``."""
    _set_allocator()
    output, final = getattr(fla_ops(), name)(*arguments, **options)
    if output.grad_fn is not None:
        output.grad_fn.register_prehook(_set_allocator)
    return output, final


def _set_allocator(*_: object) -> None:
    """Give Triton the scratch memory that kernels may need on Blackwell (triton-lang/triton#10002).

    Each thread has its own allocator, and the library sets only that of the thread that imports it. Backward
    passes and recomputations run in another one.
    """
    triton = importlib.import_module("triton")
    triton.set_allocator(lambda size, *_: torch.empty(size, dtype=torch.int8, device="cuda"))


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
    if any(each.dtype != torch.bfloat16 for each in (values, *others)) or is_off("fla") or not _load():
        return False
    if torch.is_inference_mode_enabled():  # most of the compilation is for the backward pass
        check = replace(check, name=f"{check.name}, forward", has_gradients=False)
    return passes(check, values.device) and is_on("fla")


@functools.cache
def _load() -> bool:
    """Import the package, or warn."""
    try:
        fla_ops()
    except Exception as error:  # it is missing, or does not suit this torch or Triton
        _log.warning(
            "warning: the scans of Gated DeltaNet and Mamba-2 are several times slower without fla-core "
            "(%s: %s); to get its kernels: %s",
            *(type(error).__name__, error, extra_hint("fla")),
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
