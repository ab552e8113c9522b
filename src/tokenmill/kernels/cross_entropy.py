"""Cross-entropy of the output layer, summed over valid labels.

The model and the training losses call ``cross_entropy`` with the hidden states and the output weight. The
fused version works on chunks of tokens, so that it need not hold the logits ("scores") of all tokens. With a
large vocabulary, they are the largest tensor of a step. As in Liger Kernel (arXiv:2410.10989, section 3.2),
the gradients of a chunk are computed right after its forward pass, because they need the same logits.

The vocabulary may be sharded, so that each rank holds some rows of the output layer. The ranks then make two
all-reduces per chunk: one for the largest logit, and one for both Σ exp and the label's logit
(arXiv:1909.08053, section 3).

Tolerance of the Triton version: measured against float64, its losses and gradients have at most twice the
error of the reference in the same dtype.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.checking.fast_paths import is_off, is_on
from tokenmill.kernels.jit import Value, apply, constexpr, divide_up, jit, tl, use_manual_backward, use_triton
from tokenmill.kernels.matmuls.wide import add_matmul

IGNORED = -100
"""Label of a position that is excluded from the loss."""
ROW_PADDING = 16
"""Number of padding values after each row of logits.

Rows that are a power of two apart in memory evict each other from a CPU's cache.
"""

_CHUNK_VALUES = 1 << 22  # logits per chunk on a CPU: 16 MiB in float32
_CACHED_VALUES = 1 << 20  # logits per CPU thread for a small output layer, so that they stay in the cache
_MIN_CACHED_TOKENS = 128  # chunks with fewer tokens would make the matmuls slow
_GPU_CHUNK_VALUES = 1 << 29  # logits per chunk on a GPU: 1 GiB in bfloat16, or a few thousand tokens
_UNFUSED_CHUNK_VALUES = 1 << 27  # on a GPU without Triton, where torch makes two more copies in float32
_MIN_PROBABILITY = 1e-30  # a smaller probability may have lost precision
_BLOCK = 2048  # logits that a kernel loads at once

ClaimGradient = Callable[[], tuple[Tensor, bool] | None]
"""A callback that returns the buffer for the weight's gradient, and whether to add to its content.

If it returns None, autograd accumulates the gradient as usual.
"""


@dataclass(frozen=True, kw_only=True)
class VocabularyRows:
    """The rows of the output layer that a rank holds."""

    first: int
    """Token id of this rank's first row."""
    vocab_size: int
    """Total number of rows on all ranks."""
    reduce: Callable[[Tensor, str], Tensor]
    """All-reduces a tensor in place over the ranks. The second argument is ``max`` or ``sum``."""


def cross_entropy_reference(
    hidden: Tensor, weight: Tensor, labels: Tensor, *, z_loss: float = 0.0, soft_cap: float = 0.0
) -> Tensor:
    """Compute ``cross_entropy`` from all logits at once, with the softmax in at least float32."""
    scores = functional.linear(hidden, weight)
    logits = scores.to(torch.promote_types(scores.dtype, torch.float32))
    logits = (logits / soft_cap).tanh() * soft_cap if soft_cap else logits
    loss = functional.cross_entropy(logits, labels, ignore_index=IGNORED, reduction="sum")
    if not z_loss:
        return loss
    return loss + z_loss * logits.logsumexp(dim=-1).where(labels != IGNORED, 0.0).square().sum()


def cross_entropy_fused(
    hidden: Tensor,
    weight: Tensor,
    labels: Tensor,
    *,
    z_loss: float = 0.0,
    rows: VocabularyRows | None = None,
    soft_cap: float = 0.0,
    claim_gradient: ClaimGradient | None = None,
) -> Tensor:
    """Compute ``cross_entropy`` in chunks of tokens, holding the logits of one chunk at a time."""
    if not torch.is_grad_enabled():  # the autograd function cannot detect this
        hidden = hidden.detach()
        weight = weight.detach()
    loss: Tensor = apply(
        _ChunkedCrossEntropy, hidden, weight, labels, (z_loss, soft_cap), rows, claim_gradient
    )
    return loss


def cross_entropy(
    hidden: Tensor,
    weight: Tensor,
    labels: Tensor,
    *,
    z_loss: float = 0.0,
    rows: VocabularyRows | None = None,
    soft_cap: float = 0.0,
    claim_gradient: ClaimGradient | None = None,
) -> Tensor:
    """Return the sum over valid labels of -log softmax(W h)[label] + z (log Σ exp(W h))².

    Args:
        hidden: [T, H]. With ``rows``, it is equal on all ranks, and its gradient is this rank's partial sum.
        weight: [V, H], or this rank's rows of it.
        labels: [T] int64, with ``IGNORED`` at positions that are excluded from the loss.
        z_loss: the factor z, which keeps the softmax normaliser near one (PaLM, arXiv:2204.02311, section 5).
        rows: this rank's shard of the vocabulary. None means the whole vocabulary.
        soft_cap: a cap c, which turns each logit s into c tanh(s / c). 0 means no cap.
        claim_gradient: called in the backward pass to get the buffer for the weight's gradient.

    Returns:
        A scalar in at least float32, equal on all ranks.
    """
    fits_one_chunk = hidden.shape[0] * weight.shape[0] <= _cpu_chunk_values(weight.shape[0])
    if rows is None and fits_one_chunk and not hidden.is_cuda and claim_gradient is None:
        return cross_entropy_reference(hidden, weight, labels, z_loss=z_loss, soft_cap=soft_cap)
    return cross_entropy_fused(
        hidden, weight, labels, z_loss=z_loss, rows=rows, soft_cap=soft_cap, claim_gradient=claim_gradient
    )


def _max_chunk_logits(hidden: Tensor, weight: Tensor, rows: VocabularyRows | None) -> int:
    """Return the maximum number of logits in one chunk."""
    if not hidden.is_cuda:
        return _CHUNK_VALUES if rows else _cpu_chunk_values(len(weight))
    # Ranks that share the vocabulary must make equal chunks, even if one of them lacks Triton.
    if rows or (use_triton(hidden) and not is_off("cross_entropy")):
        return _GPU_CHUNK_VALUES
    return _UNFUSED_CHUNK_VALUES


def _cpu_chunk_values(vocab_size: int) -> int:
    """Return the number of logits per chunk on a CPU, chosen to fit in the cache if possible."""
    if torch.compiler.is_compiling():
        cache_capacity = _CHUNK_VALUES
    else:
        cache_capacity = _CACHED_VALUES * torch.get_num_threads()
    return min(_CHUNK_VALUES, max(cache_capacity, _MIN_CACHED_TOKENS * vocab_size))


class _ChunkedCrossEntropy(torch.autograd.Function):
    """Chunked cross-entropy that computes its gradients in the forward pass.

    The backward pass only has to scale them. The argument ``options`` is (z_loss, soft_cap).
    """

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        labels: Tensor,
        options: tuple[float, float],
        rows: VocabularyRows | None,
        claim_gradient: ClaimGradient | None,
    ) -> Tensor:
        sum_dtype = torch.promote_types(hidden.dtype, torch.float32)
        total_loss = torch.zeros((), dtype=sum_dtype, device=hidden.device)
        needs_grad = any(ctx.needs_input_grad)
        grad_hidden = torch.empty_like(hidden) if needs_grad else None
        grad_weight = weight.new_zeros(weight.shape, dtype=sum_dtype) if ctx.needs_input_grad[1] else None
        # Divide by the size of the whole vocabulary, so that ranks with fewer rows make as many chunks.
        vocab_size = rows.vocab_size if rows else weight.shape[0]
        chunk_tokens = max(1, _max_chunk_logits(hidden, weight, rows) // vocab_size)
        for start in range(0, hidden.shape[0], chunk_tokens):
            chunk = slice(start, start + chunk_tokens)
            loss, grad_scores = _score_chunk(hidden[chunk], weight, labels[chunk], options, rows)
            total_loss += loss
            if grad_hidden is not None:
                grad_scores = grad_scores.to(hidden.dtype)
                grad_hidden[chunk] = grad_scores @ weight
            if grad_weight is not None:
                add_matmul(grad_weight, grad_scores.T, hidden[chunk])
            del grad_scores  # or two chunks would be held at once
        if needs_grad:
            ctx.save_for_backward(grad_hidden, grad_weight)
            ctx.weight_dtype = weight.dtype
            ctx.claim_gradient = claim_gradient
        return total_loss

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        grad_hidden, grad_weight = ctx.saved_tensors
        scale = grad_outputs[0]
        scaled_grad_weight = None if grad_weight is None else _scale_weight_gradient(ctx, grad_weight, scale)
        return (grad_hidden * scale).to(grad_hidden.dtype), scaled_grad_weight, None, None, None, None


def _scale_weight_gradient(ctx: Any, gradient: Tensor, scale: Tensor) -> Tensor | None:
    """Scale the weight's gradient, and return it for autograd.

    If ``claim_gradient`` provides a buffer, the gradient goes into that buffer and None is returned.
    """
    claimed = ctx.claim_gradient() if ctx.claim_gradient else None
    if claimed is None:
        return (gradient * scale).to(ctx.weight_dtype)
    buffer, should_accumulate = claimed
    if should_accumulate:
        buffer.addcmul_(gradient, scale)
    else:
        torch.mul(gradient, scale, out=buffer)
    return None


def linear_softmax(hidden: Tensor, weight: Tensor, padded: Tensor) -> Tensor:
    """Return softmax(hidden Wᵀ) as a view [T, V] of the buffer ``padded`` [T, V + ``ROW_PADDING``]."""
    scores = torch.mm(hidden, weight.T, out=padded[:, : len(weight)])
    # The padding gets probability 0, so the softmax can run in place on the whole buffer.
    padded[:, len(weight) :] = -torch.inf
    torch.softmax(padded, dim=-1, out=padded)
    return scores


def _score_chunk(
    hidden: Tensor, weight: Tensor, labels: Tensor, options: tuple[float, float], rows: VocabularyRows | None
) -> tuple[Tensor, Tensor]:
    """Return the summed loss of a chunk of tokens, and its gradient with respect to their logits."""
    z_loss, soft_cap = options
    # Fast path for the plain loss. It gives no result if a label's probability is too small to be accurate.
    if rows is None and not z_loss and not soft_cap and use_manual_backward(hidden, weight):
        padded = hidden.new_empty(len(hidden), len(weight) + ROW_PADDING)
        if result := _chunk_by_softmax(linear_softmax(hidden, weight, padded), labels):
            return result
    scores = functional.linear(hidden, weight)
    if not soft_cap:
        return _loss_and_gradient(scores, labels, z_loss, rows)
    # Apply the soft cap. Its derivative, 1 - tanh², carries the gradient back to the uncapped logits.
    tanh = (scores.to(torch.promote_types(scores.dtype, torch.float32)) / soft_cap).tanh()
    scores = (tanh * soft_cap).to(scores.dtype)
    slopes = 1 - tanh.square()
    del tanh
    loss, gradient = _loss_and_gradient(scores, labels, z_loss, rows)
    return loss, gradient * slopes


def _loss_and_gradient(
    scores: Tensor, labels: Tensor, z_loss: float, rows: VocabularyRows | None
) -> tuple[Tensor, Tensor]:
    """Return the loss and the gradient for a chunk of logits, using the fastest version that applies."""
    if use_triton(scores) and is_on("cross_entropy"):
        return chunk_triton(scores, labels, z_loss, rows)
    is_eager_cpu = scores.is_cpu and not torch.compiler.is_compiling()
    if is_eager_cpu and rows is None and not z_loss and is_on("cpu_kernels"):
        softmax_dtype = torch.promote_types(scores.dtype, torch.float32)
        if result := _chunk_by_softmax(scores.softmax(dim=-1, dtype=softmax_dtype), labels):
            return result
    return chunk_reference(scores, labels, z_loss, rows)


def _chunk_by_softmax(softmax: Tensor, labels: Tensor) -> tuple[Tensor, Tensor] | None:
    """Compute the result of ``chunk_reference`` from the softmax, avoiding its seven passes.

    The gradient overwrites ``softmax``. Returns None if a label's probability is too small to be accurate.
    """
    label_columns = labels.clamp(min=0)[:, None]
    probabilities = softmax.gather(-1, label_columns)
    if not probabilities.min() > _MIN_PROBABILITY:
        return None
    gradient = softmax.scatter_(-1, label_columns, probabilities - 1)
    ignored_rows = (labels == IGNORED).nonzero()[:, 0]
    return -probabilities.log().index_fill_(0, ignored_rows, 0.0).sum(), gradient.index_fill_(
        0, ignored_rows, 0.0
    )


def chunk_reference(
    scores: Tensor, labels: Tensor, z_loss: float, rows: VocabularyRows | None
) -> tuple[Tensor, Tensor]:
    """Return the summed loss of a chunk of tokens, and its gradient with respect to their logits.

    Args:
        scores: the logits [T, V], which may be overwritten.
        labels: [T].
        z_loss: as in ``cross_entropy``.
        rows: as in ``cross_entropy``.
    """
    scores = scores.to(torch.promote_types(scores.dtype, torch.float32))
    is_valid = (labels != IGNORED)[:, None]
    label_columns = labels[:, None] - (rows.first if rows else 0)
    is_local = is_valid & (label_columns >= 0) & (label_columns < scores.shape[1])
    label_columns = label_columns.where(is_local, 0)
    # A rank that does not hold a label's row contributes 0, so the sum over ranks is the label's logit.
    label_logits = scores.gather(-1, label_columns).where(is_local, 0.0)
    if rows is None:
        normaliser = scores.logsumexp(dim=-1, keepdim=True)
    else:
        max_logit = rows.reduce(scores.amax(dim=-1, keepdim=True), "max")
        sums = torch.cat([(scores - max_logit).exp_().sum(dim=-1, keepdim=True), label_logits], dim=-1)
        sums = rows.reduce(sums, "sum")
        normaliser = sums[:, :1].log().add_(max_logit)
        label_logits = sums[:, 1:]
    losses = (normaliser - label_logits + z_loss * normaliser.square()).where(is_valid, 0.0)
    # The gradient is softmax · (1 + 2 z · normaliser), minus 1 at the label.
    gradient = scores.sub_(normaliser).exp_()
    if z_loss:
        gradient *= 1.0 + 2.0 * z_loss * normaliser
    gradient.scatter_add_(-1, label_columns, -is_local.to(gradient.dtype))
    return losses.sum(), gradient * is_valid


def chunk_triton(
    scores: Tensor, labels: Tensor, z_loss: float, rows: VocabularyRows | None
) -> tuple[Tensor, Tensor]:
    """Compute the result of ``chunk_reference`` with two Triton kernels.

    The gradient overwrites ``scores``, and has the same dtype.
    """
    assert scores.is_contiguous()
    num_tokens, width = scores.shape
    label_columns = labels - (rows.first if rows else 0)
    label_columns = label_columns.where(labels != IGNORED, IGNORED)

    # The first kernel reduces each token's logits to three numbers, from which the loss follows.
    statistics = torch.empty(3, num_tokens, dtype=torch.float32, device=scores.device)
    if num_tokens:
        _statistics_kernel[(num_tokens,)](
            scores, label_columns, statistics, num_tokens, width, BLOCK=_BLOCK, num_warps=8
        )
    max_logit, sum_exp, label_logit = statistics
    if rows is not None:
        # Rescale this rank's Σ exp from its own maximum to the maximum of all ranks, then add up.
        local_max = max_logit
        max_logit = rows.reduce(max_logit[:, None].clone(), "max")[:, 0]
        local_sums = torch.stack([sum_exp * (local_max - max_logit).exp(), label_logit], dim=-1)
        sum_exp, label_logit = rows.reduce(local_sums, "sum").unbind(dim=-1)
    normaliser = sum_exp.log() + max_logit
    is_valid = labels != IGNORED
    losses = (normaliser - label_logit + z_loss * normaliser.square()).where(is_valid, 0.0)

    # The second kernel writes the gradient: softmax · (1 + 2 z · normaliser), minus 1 at the label.
    factor = (1.0 + 2.0 * z_loss * normaliser).where(is_valid, 0.0)
    if num_tokens:
        grid = (num_tokens, divide_up(width, _BLOCK))
        _gradient_kernel[grid](scores, label_columns, normaliser, factor, width, BLOCK=_BLOCK, num_warps=4)
    return losses.sum(), scores


@jit
def _statistics_kernel(
    scores: Value, label_columns: Value, found: Value, num_tokens: Value, width: Value, BLOCK: constexpr
) -> None:
    """Store each token's largest logit, Σ exp(logit - largest) and label's logit in ``found`` [3, T].

    The label's logit is 0 if the label's column is not on this rank.
    """
    row = tl.program_id(0)
    scores += row.to(tl.int64) * width
    # Each of the BLOCK lanes keeps an online softmax of its own columns. The lanes are merged afterwards.
    lane_max = tl.full([BLOCK], float("-inf"), dtype=tl.float32)
    lane_sum = tl.zeros([BLOCK], dtype=tl.float32)
    for start in range(0, width, BLOCK):
        columns = start + tl.arange(0, BLOCK)
        logits = tl.load(scores + columns, mask=columns < width, other=float("-inf")).to(tl.float32)
        new_max = tl.maximum(lane_max, logits)
        shift = tl.where(new_max == float("-inf"), 0.0, new_max)  # a lane that has seen no score
        lane_sum = lane_sum * tl.exp(lane_max - shift) + tl.exp(logits - shift)
        lane_max = new_max
    row_max = tl.max(lane_max, axis=0)
    label_column = tl.load(label_columns + row)
    is_local = (label_column >= 0) & (label_column < width)
    tl.store(found + row, row_max)
    tl.store(found + num_tokens + row, tl.sum(lane_sum * tl.exp(lane_max - row_max), axis=0))
    label_logit = tl.load(scores + label_column, mask=is_local, other=0.0).to(tl.float32)
    tl.store(found + 2 * num_tokens + row, label_logit)


@jit
def _gradient_kernel(
    scores: Value, label_columns: Value, normaliser: Value, factor: Value, width: Value, BLOCK: constexpr
) -> None:
    """Overwrite the logits with their gradient: exp(logit - normaliser) · factor, minus 1 at the label.

    The column of an ignored label is negative, so that it matches no logit.
    """
    row = tl.program_id(0)
    scores += row.to(tl.int64) * width
    columns = tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    logits = tl.load(scores + columns, mask=columns < width, other=float("-inf")).to(tl.float32)
    gradient = tl.exp(logits - tl.load(normaliser + row)) * tl.load(factor + row)
    gradient -= tl.where(columns == tl.load(label_columns + row), 1.0, 0.0)
    tl.store(scores + columns, gradient.to(scores.dtype.element_ty), mask=columns < width)
