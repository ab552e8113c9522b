"""Activation recomputation (checkpointing), block by block.

``ParallelModel`` calls each transformer block through the wrapper that ``block_runner`` returns. Full
recomputation saves only a block's input and runs the block again in the backward pass. Selective
recomputation also saves the outputs of matmuls and attention, so that only cheap operations run again.

Papers: arXiv:1604.06174 (full); arXiv:2205.05198, section 4 (selective).
"""

import contextlib
import functools
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils import checkpoint as recomputation

from tokenmill.base.internals import has_internal
from tokenmill.base.jit.memory import release_freed_memory
from tokenmill.models.attention import BlockWrapper, ForwardContext
from tokenmill.models.experts import Experts, uncounted
from tokenmill.parallel.onednn import is_onednn_faster
from tokenmill.training.parallel_config import Recompute

_Context = contextlib.AbstractContextManager[Any]
_Part = Callable[..., Tensor]
"""A transformer block, or a function within a block, that can be recomputed."""

# The fused kernels of scaled_dot_product_attention; its math fallback consists of matmuls.
_CPU_ATTENTION = ("_scaled_dot_product_flash_attention_for_cpu",)
_GPU_ATTENTION = (
    "_scaled_dot_product_flash_attention",
    "_scaled_dot_product_efficient_attention",
    "_scaled_dot_product_cudnn_attention",
    "_flash_attention_forward",
    "_efficient_attention_forward",
)
_MATMULS = ("mm", "bmm", "addmm", "baddbmm", "_grouped_mm", "_scaled_mm")
_SELECTIVE_OPS = (*_MATMULS, *_CPU_ATTENTION, *_GPU_ATTENTION)
"""The aten operations whose outputs selective recomputation saves."""


def block_runner(
    kind: Recompute, *, is_ring: bool = False, sends_tokens: bool = False
) -> BlockWrapper | None:
    """Return a function that runs a block with recomputation, or None if ``kind`` is ``none``.

    Gradients are bit-identical, because the same operations run again on the same values.

    Args:
        kind: ``full`` saves only a block's input. ``selective`` also saves the outputs of matmuls and of
            torch's fused attention, so that little is recomputed. tokenmill's kernels always run again.
        is_ring: whether attention is context parallel. ``selective`` does not repeat ring attention.
        sends_tokens: whether experts are on other ranks. ``selective`` does not repeat their all-to-alls.
    """
    if kind == "none":
        return None
    if kind == "selective" and (is_ring or sends_tokens):
        return functools.partial(_run_in_parts, is_ring=is_ring)
    return functools.partial(_run_checkpointed, saved=_SELECTIVE_OPS if kind == "selective" else ())


def only_for(blocks: Collection[nn.Module], runner: BlockWrapper) -> BlockWrapper:
    """Return a wrapper that applies ``runner`` to ``blocks`` and calls all other blocks directly."""
    return lambda block, x_bph, call: runner(block, x_bph, call) if block in blocks else block(x_bph, call)


def _run_in_parts(block: nn.Module, x_bph: Tensor, call: ForwardContext, *, is_ring: bool) -> Tensor:
    """Run a block with recomputation of only those parts that do not communicate.

    These are the sequence mixer (attention or a recurrent layer), unless it is ring attention, and the
    activation function of the MLP or the experts.
    """
    attends_in_ring = is_ring and getattr(block, "attention", None) is not None
    mixer = None if attends_in_ring else functools.partial(_run_checkpointed, saved=_SELECTIVE_OPS)
    result: Tensor = block(
        x_bph, replace(call, recompute_mixer=mixer, recompute_activation=_run_checkpointed)
    )
    return result


def _run_checkpointed(block: _Part, first: Tensor, *others: Any, saved: tuple[str, ...] = ()) -> Tensor:
    """Run ``block`` under activation checkpointing, keeping the outputs of the aten ops in ``saved``."""
    if not torch.is_grad_enabled():
        return block(first, *others)
    if first.is_cpu:
        # Autograd's nodes fragment the memory of freed activations. Unless that memory is returned to the
        # system, the heap grows despite recomputation.
        release_freed_memory()
        if not saved:
            return _FullRecompute(block, first, *others).forward()
    contexts = functools.partial(_build_contexts, block, saved)
    # A block draws no random numbers, so their state need not be kept.
    result: Tensor = recomputation.checkpoint(
        block, first, *others, use_reentrant=False, preserve_rng_state=False, context_fn=contexts
    )
    return result


class _RecomputeCompleteError(BaseException):
    """Raised to end a recomputation early, once it has produced every saved tensor.

    It is a BaseException so that ``except Exception`` in a custom layer does not catch it.
    """


class _FullRecompute:
    """Full recomputation of a block on a CPU.

    torch.utils.checkpoint does the same but imports torch's compiler, which costs every process seconds and
    as much memory as the activations of a small model.
    """

    def __init__(self, block: _Part, *arguments: Any) -> None:
        self._block = block
        self._arguments = arguments
        self._num_saved = 0
        self._saved = list[Tensor]()

    def forward(self) -> Tensor:
        """Run the block, with autograd saving an index in place of each tensor."""
        with saved_tensors_hooks(self._pack, self._unpack):
            result: Tensor = self._block(*self._arguments)
        return result

    def _pack(self, _: Tensor) -> int:
        """Count a tensor that autograd wants to save, and return the index that replaces it."""
        self._num_saved += 1
        return self._num_saved - 1

    def _unpack(self, index: int) -> Tensor:
        """Return a saved tensor for the backward pass. The first call runs the block again."""
        if not self._saved:
            release_freed_memory()
            hooks = saved_tensors_hooks(self._save, lambda nothing: nothing)
            with (
                torch.enable_grad(),
                _second_pass(self._block, hooks),
                contextlib.suppress(_RecomputeCompleteError),
            ):
                self._block(*self._arguments)
        return self._saved[index]

    def _save(self, tensor: Tensor) -> None:
        """Keep a recomputed tensor, and end the recomputation after the last one."""
        self._saved.append(tensor.detach())
        if len(self._saved) == self._num_saved:
            raise _RecomputeCompleteError


def _build_contexts(block: _Part, saved: tuple[str, ...]) -> tuple[_Context, _Context]:
    """Return the context managers for the forward pass and for the recomputation."""
    if not saved:
        return contextlib.nullcontext(), _second_pass(block, contextlib.nullcontext())
    forward_context, recompute_context = recomputation.create_selective_checkpoint_contexts(  # type: ignore[no-untyped-call]  # torch's
        _saved_ops(saved)
    )
    return forward_context, _second_pass(block, recompute_context)


@contextlib.contextmanager
def _second_pass(block: _Part, inner: _Context) -> Iterator[None]:
    """Enter ``inner`` for a recomputation, and then restore the experts' token counts and router losses.

    The first forward pass has already counted these tokens.
    """
    modules = block.modules() if isinstance(block, nn.Module) else ()
    with uncounted(module for module in modules if isinstance(module, Experts)), inner:
        yield


@functools.cache
def _saved_ops(names: tuple[str, ...]) -> list[Any]:
    """Return the aten operations with these names, leaving out any that this torch version lacks.

    Where linear layers use oneDNN, its operation counts as ``mm``.
    """
    ops = [getattr(torch.ops.aten, name).default for name in names if has_internal(f"torch.ops.aten.{name}")]
    if "mm" in names and is_onednn_faster():
        ops.append(torch.ops.mkldnn._linear_pointwise.default)
    return ops
