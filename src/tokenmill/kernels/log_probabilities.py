"""Differentiable log-probabilities of each token's label under the output layer.

``alignment.model`` uses this module for losses that weight tokens differently. Like ``cross_entropy``, it
holds the logits of only one chunk of tokens at a time. But ``cross_entropy`` can compute its gradients during
the forward pass, because all its tokens have the same weight. In a preference loss, a token's weight is known
only afterwards. So the derivatives of the last chunk are kept, and those of the other chunks are recomputed
in the backward pass.

Shapes: T tokens, H hidden_size, V rows of the output layer on this rank.
"""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional

from tokenmill.kernels.cross_entropy import VocabularyRows
from tokenmill.kernels.jit import apply
from tokenmill.kernels.matmuls.wide import add_matmul
from tokenmill.kernels.sizes import CHUNK_VALUES


def log_probabilities(
    hidden: Tensor,
    weight: Tensor,
    labels: Tensor,
    *,
    temperature: float = 1.0,
    rows: VocabularyRows | None = None,
    soft_cap: float = 0.0,
    weight_gradient: Tensor | None = None,
) -> Tensor:
    """Return log softmax(W h / temperature)[label] for each token.

    The result is [T], in at least float32, and equal on all ranks.

    Args:
        hidden: [T, H]. With ``rows``, it is equal on all ranks, and its gradient is this rank's partial sum.
        weight: [V, H].
        labels: [T] int64.
        temperature: the divisor of the logits.
        rows: this rank's shard of the vocabulary. None means the whole vocabulary.
        soft_cap: as in ``cross_entropy``.
        weight_gradient: [V, H] to which the backward pass adds the weight's gradient, bypassing autograd.
    """
    softmax = _Softmax(temperature, rows, soft_cap, weight_gradient)
    weight = weight if weight_gradient is None else weight.detach()
    result: Tensor = apply(_LogProbabilities, hidden, weight, labels, softmax)
    return result


@dataclass(frozen=True)
class _Softmax:
    """The options of ``log_probabilities``, and the computation for one chunk of tokens."""

    temperature: float
    rows: VocabularyRows | None
    soft_cap: float
    weight_gradient: Tensor | None

    def chunks(self, hidden: Tensor, weight: Tensor) -> list[slice]:
        """Split the tokens into chunks, which are the same on all ranks.

        A partial chunk comes first, so that the last chunk, which need not be recomputed, is a full one.
        """
        vocab_size = self.rows.vocab_size if self.rows else len(weight)
        chunk_tokens = max(1, CHUNK_VALUES[hidden.device.type] // vocab_size)
        return [
            slice(max(0, end - chunk_tokens), end) for end in reversed(range(len(hidden), 0, -chunk_tokens))
        ]

    def all_reduce(self, values: Tensor, operation: str) -> Tensor:
        """All-reduce ``values`` over the ranks if the vocabulary is sharded."""
        return self.rows.reduce(values, operation) if self.rows else values

    def __call__(self, hidden: Tensor, weight: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
        """Return the log-probabilities [T], and their derivatives [T, V] with respect to the logits."""
        # One buffer holds the logits, then their exponentials, and finally the derivatives.
        scores = functional.linear(hidden, weight).to(torch.promote_types(hidden.dtype, torch.float32))
        cap_derivatives = None
        if self.soft_cap:
            scores.div_(self.soft_cap).tanh_()
            cap_derivatives = 1 - scores.square()
            scores *= self.soft_cap
        scores -= self.all_reduce(scores.amax(dim=-1, keepdim=True), "max")
        if self.temperature != 1:
            scores /= self.temperature

        # A rank that does not hold a label's row contributes 0, so the sum over ranks is the label's logit.
        label_columns = labels[:, None] - (self.rows.first if self.rows else 0)
        is_local = (label_columns >= 0) & (label_columns < len(weight))
        label_columns = label_columns.where(is_local, 0)
        # The order matters: the label's logit is read before exp_ overwrites the logits.
        local_terms = [
            scores.gather(-1, label_columns).where(is_local, 0.0),
            scores.exp_().sum(dim=-1, keepdim=True),
        ]
        label_logit, sum_exp = self.all_reduce(torch.stack(local_terms), "sum")

        # The derivative is (one_hot(label) - softmax) / temperature, computed in place.
        scores *= -1 / (sum_exp * self.temperature)
        scores.scatter_add_(-1, label_columns, is_local.to(scores.dtype) / self.temperature)
        if cap_derivatives is not None:
            scores.mul_(cap_derivatives)
        return (label_logit - sum_exp.log())[:, 0], scores


class _LogProbabilities(torch.autograd.Function):
    """Chunked log-probabilities, whose backward pass recomputes all chunks but the last."""

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, labels: Tensor, softmax: _Softmax) -> Tensor:
        log_probs = hidden.new_empty(len(hidden), dtype=torch.promote_types(hidden.dtype, torch.float32))
        for chunk in softmax.chunks(hidden, weight):
            log_probs[chunk], ctx.last_derivatives = softmax(hidden[chunk], weight, labels[chunk])
        ctx.softmax = softmax
        ctx.save_for_backward(hidden, weight, labels)
        return log_probs

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        hidden, weight, labels = ctx.saved_tensors
        grad_hidden = torch.empty_like(hidden)
        needs_weight_grad = ctx.needs_input_grad[1]
        # If the caller has passed its own buffer, the weight is detached, and autograd wants no gradient.
        grad_weight = ctx.softmax.weight_gradient
        if needs_weight_grad:
            grad_weight = torch.zeros_like(weight, dtype=torch.promote_types(weight.dtype, torch.float32))
        # Start with the last chunk, whose derivatives the forward pass has kept.
        for chunk in reversed(ctx.softmax.chunks(hidden, weight)):
            grad_scores = ctx.last_derivatives
            ctx.last_derivatives = None
            if grad_scores is None:
                _, grad_scores = ctx.softmax(hidden[chunk], weight, labels[chunk])
            grad_scores = grad_scores.mul_(grad_outputs[0][chunk, None]).to(hidden.dtype)
            grad_hidden[chunk] = grad_scores @ weight
            if grad_weight is not None:
                add_matmul(grad_weight, grad_scores.T, hidden[chunk])
        return grad_hidden, grad_weight.to(weight.dtype) if needs_weight_grad else None, None, None
