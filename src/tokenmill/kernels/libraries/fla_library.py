"""Optional import of ``fla-core``, the kernels of flash-linear-attention, and the rule for using them.

``gated_delta`` and ``ssd`` call ``use_fla`` to decide, and then ``run_fla``. Shape letters: B batch, S
positions, N heads.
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

CHECK_LENGTH = 500
"""Sequence length of a self-check.

The kernels are autotuned at their first launch, so the check must be long enough to keep a GPU busy.
"""
_MIN_LENGTH = 64
"""Minimum sequence length. Shorter inputs, such as decode steps, gain nothing from chunked kernels."""
_MAX_GRID = 65_535  # CUDA's limit on the second and third dims of a launch grid
_RESET_LOG_DECAY = -30.0  # erases the state at the start of a document; see ``with_resets``

_log = logging.getLogger("tokenmill.kernels")


def fla_ops() -> Any:
    """Import and return the module ``fla.ops``. The first import takes seconds."""
    return importlib.import_module("fla.ops")


def run_fla(name: str, *arguments: Tensor, **options: Any) -> tuple[Tensor, Tensor]:
    """Call the function ``name`` of ``fla.ops``, and return its output and its final state."""
    _set_allocator()
    output, final_state = getattr(fla_ops(), name)(*arguments, **options)
    if output.grad_fn is not None:
        output.grad_fn.register_prehook(_set_allocator)
    return output, final_state


def _set_allocator(*_: object) -> None:
    """Give Triton an allocator for the scratch memory that kernels may need on Blackwell.

    See triton-lang/triton#10002. Each thread has its own allocator, and the library sets it only in the
    thread that imports it. Backward passes and recomputations run in another thread.
    """
    triton = importlib.import_module("triton")
    triton.set_allocator(lambda size, *_: torch.empty(size, dtype=torch.int8, device="cuda"))


def has_fla() -> bool:
    """Return whether ``fla-core`` is installed, and Triton can launch kernels on the current GPU."""
    return importlib.util.find_spec("fla") is not None and not triton_obstacle()


def use_fla(check: LibraryCheck, values: Tensor, *others: Tensor) -> bool:
    """Return whether to use the ``fla-core`` kernel that ``check`` tests on these tensors.

    ``values`` is [B, S, N, …], and ``others`` are the queries and keys. All must be bfloat16, because the
    library would multiply float32 as TF32.
    """
    batch, length, num_heads = values.shape[:3]
    tensors = (values, *others)
    if length < _MIN_LENGTH or batch * num_heads > _MAX_GRID or not use_triton(*tensors):
        return False
    if any(tensor.dtype != torch.bfloat16 for tensor in tensors):
        return False
    if is_off("fla") or not _load():
        return False
    if torch.is_inference_mode_enabled():  # skip the backward pass, which takes most of the compile time
        check = replace(check, name=f"{check.name}, forward", has_gradients=False)
    return passes(check, values.device) and is_on("fla")


@functools.cache
def _load() -> bool:
    """Import ``fla-core`` and return whether that worked. A failure is logged once."""
    try:
        fla_ops()
    except Exception as error:  # the package is missing, or is incompatible with this torch or Triton
        _log.warning(
            "warning: the scans of Gated DeltaNet and Mamba-2 are several times slower without fla-core "
            "(%s: %s); to get its kernels: %s",
            *(type(error).__name__, error, extra_hint("fla")),
        )
        return False
    return True


def with_resets(log_decay: Tensor, resets: Tensor | None) -> Tensor:
    """Return float32 log decays [B, S, N] that erase the state where ``resets`` [B, S] is True.

    The fraction of the state that survives is a millionth of float32's rounding error. An even smaller
    fraction would cost precision, because the kernels subtract running sums of the log decays. The library's
    ``cu_seqlens`` is not used: it would make the host wait for the GPU, and needs an initial and a final
    state for every document.
    """
    log_decay = log_decay.float()
    return log_decay if resets is None else log_decay.masked_fill(resets[..., None], _RESET_LOG_DECAY)


def check_resets(values: Tensor) -> Tensor:
    """Return the resets [1, S] for a self-check: three documents, the second with only one token."""
    length = values.shape[1]
    # Two adjacent positions are True, at two thirds of the length.
    return torch.arange(length, device=values.device)[None] // 2 == length // 3
