"""Activation recomputation (checkpointing), block by block.

Papers: arXiv:1604.06174 (full); arXiv:2205.05198, section 4 (selective).
"""

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils import checkpoint as recomputation

from tokenmill.models.attention import Call
from tokenmill.models.experts import Experts
from tokenmill.models.transformer import Through
from tokenmill.training.parallel_config import Recompute

_Context = contextlib.AbstractContextManager[Any]

# The fused kernels of scaled_dot_product_attention; its math fallback consists of matmuls.
_ATTENTION = (
    "_scaled_dot_product_flash_attention",
    "_scaled_dot_product_flash_attention_for_cpu",
    "_scaled_dot_product_efficient_attention",
    "_scaled_dot_product_cudnn_attention",
)
_MATMULS = ("mm", "bmm", "addmm", "baddbmm", "_grouped_mm")


def block_runner(kind: Recompute) -> Through | None:
    """Function that runs a block with recomputation; None for ``none``.

    Gradients are bit-identical, because the same operations run again on the same values.

    Args:
        kind: ``full`` saves only a block's input; ``selective`` also the outputs of matmuls and of torch's
            fused attention, so that little is recomputed. Triton kernels always run again.
    """
    return None if kind == "none" else functools.partial(_run_checkpointed, is_selective=kind == "selective")


def _run_checkpointed(block: nn.Module, x_bph: Tensor, call: Call, *, is_selective: bool) -> Tensor:
    if not torch.is_grad_enabled():
        direct: Tensor = block(x_bph, call)
        return direct
    contexts = functools.partial(_contexts, block, is_selective=is_selective)
    # A block draws no random numbers, so their state need not be kept.
    result: Tensor = recomputation.checkpoint(
        block, x_bph, call, use_reentrant=False, preserve_rng_state=False, context_fn=contexts
    )
    return result


def _contexts(block: nn.Module, *, is_selective: bool) -> tuple[_Context, _Context]:
    """Context managers for the forward pass and for the recomputation."""
    if not is_selective:
        return contextlib.nullcontext(), _second_pass(block, contextlib.nullcontext())
    first, second = recomputation.create_selective_checkpoint_contexts(  # type: ignore[no-untyped-call]  # torch's
        _saved_ops()
    )
    return first, _second_pass(block, second)


@contextlib.contextmanager
def _second_pass(block: nn.Module, inner: _Context) -> Iterator[None]:
    """Restore the experts' token counts afterwards: the first pass has already counted."""
    counts = [module.counts for module in block.modules() if isinstance(module, Experts)]
    before = [count.clone() for count in counts]
    try:
        with inner:
            yield
    finally:
        for count, value in zip(counts, before, strict=True):
            count.copy_(value)


@functools.cache
def _saved_ops() -> list[Any]:
    """Operations whose outputs selective recomputation saves."""
    return [getattr(torch.ops.aten, name).default for name in (*_MATMULS, *_ATTENTION)]
