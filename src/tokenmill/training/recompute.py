"""Activation recomputation (checkpointing), block by block.

Papers: arXiv:1604.06174 (full); arXiv:2205.05198, section 4 (selective).
"""

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils import checkpoint as recomputation

from tokenmill.kernels.cpu.memory import release_freed_memory
from tokenmill.models.attention import ForwardContext
from tokenmill.models.experts import Experts
from tokenmill.models.transformer import BlockWrapper
from tokenmill.training.parallel_config import Recompute

__all__: list[str] = []

_Context = contextlib.AbstractContextManager[Any]

# The fused kernels of scaled_dot_product_attention; its math fallback consists of matmuls.
_CPU_ATTENTION = ("_scaled_dot_product_flash_attention_for_cpu",)
_GPU_ATTENTION = (
    "_scaled_dot_product_flash_attention",
    "_scaled_dot_product_efficient_attention",
    "_scaled_dot_product_cudnn_attention",
    "_flash_attention_forward",
    "_efficient_attention_forward",
)
_MATMULS = ("mm", "bmm", "addmm", "baddbmm", "_grouped_mm")


def block_runner(kind: Recompute, *, is_ring: bool = False) -> BlockWrapper | None:
    """Function that runs a block with recomputation; None for ``none``.

    Gradients are bit-identical, because the same operations run again on the same values.

    Args:
        kind: ``full`` saves only a block's input; ``selective`` also the outputs of matmuls and of torch's
            fused attention, so that little is recomputed. Triton kernels always run again.
        is_ring: attention is context parallel. On a GPU it then runs again too, since the outputs of all its
            steps would grow with the ranks.
    """
    if kind == "none":
        return None
    names = (*_MATMULS, *_CPU_ATTENTION, *(() if is_ring else _GPU_ATTENTION))
    return functools.partial(_run_checkpointed, saved=names if kind == "selective" else ())


def _run_checkpointed(
    block: nn.Module, x_bph: Tensor, call: ForwardContext, *, saved: tuple[str, ...]
) -> Tensor:
    if not torch.is_grad_enabled():
        direct: Tensor = block(x_bph, call)
        return direct
    if x_bph.is_cpu:
        # Graph nodes fragment the freed activations, so without this the heap would grow all the same.
        release_freed_memory()
        if not saved:
            return _FullRecompute(block, x_bph, call).forward()
    contexts = functools.partial(_contexts, block, saved)
    # A block draws no random numbers, so their state need not be kept.
    result: Tensor = recomputation.checkpoint(
        block, x_bph, call, use_reentrant=False, preserve_rng_state=False, context_fn=contexts
    )
    return result


class _CompleteError(BaseException):
    """Ends a recomputation once it has every saved tensor; no handler in a custom layer may catch it."""


class _FullRecompute:
    """Full recomputation of a block on a CPU.

    torch.utils.checkpoint does the same but imports torch's compiler, which costs every process seconds and
    as much memory as the activations of a small model.
    """

    def __init__(self, block: nn.Module, x_bph: Tensor, call: ForwardContext) -> None:
        self._block, self._x_bph, self._call = block, x_bph, call
        self._num_saved, self._saved = 0, list[Tensor]()

    def forward(self) -> Tensor:
        """Run the block; autograd saves an index in place of each tensor."""
        with saved_tensors_hooks(self._index, self._tensor):
            result: Tensor = self._block(self._x_bph, self._call)
        return result

    def _index(self, _: Tensor) -> int:
        self._num_saved += 1
        return self._num_saved - 1

    def _tensor(self, index: int) -> Tensor:
        if not self._saved:
            release_freed_memory()
            hooks = saved_tensors_hooks(self._save, lambda nothing: nothing)
            with torch.enable_grad(), _second_pass(self._block, hooks), contextlib.suppress(_CompleteError):
                self._block(self._x_bph, self._call)
        return self._saved[index]

    def _save(self, tensor: Tensor) -> None:
        self._saved.append(tensor.detach())
        if len(self._saved) == self._num_saved:
            raise _CompleteError


def _contexts(block: nn.Module, saved: tuple[str, ...]) -> tuple[_Context, _Context]:
    """Context managers for the forward pass and for the recomputation."""
    if not saved:
        return contextlib.nullcontext(), _second_pass(block, contextlib.nullcontext())
    first, second = recomputation.create_selective_checkpoint_contexts(  # type: ignore[no-untyped-call]  # torch's
        _saved_ops(saved)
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
def _saved_ops(names: tuple[str, ...]) -> list[Any]:
    """Operations whose outputs selective recomputation saves."""
    return [getattr(torch.ops.aten, name).default for name in names]
