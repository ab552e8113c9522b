"""Linear layers whose weight gradients are accumulated directly into their float32 buckets on a GPU.

    autograd    dW = dYᵀ X in bfloat16 ──► parameter.grad ──► read again and added to the bucket
    here        bucket += dYᵀ X, in one matmul that never rounds to bfloat16

Megatron-LM calls this gradient accumulation fusion. The buckets of ``data_parallel`` attach a
``GradientSink`` to each eligible weight, and the backward pass asks that sink where to write. In the shapes,
T is the number of tokens, and K and N are a layer's input and output features.
"""

import weakref
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from tokenmill.base.internals import has_internal
from tokenmill.kernels.checking.fast_paths import is_on

GradientTarget = tuple[Tensor, bool]
"""The view [N, K] of a weight's gradient in a bucket, and whether to add to it rather than overwrite it."""
_SINK_ATTRIBUTE = "_tokenmill_gradient_sink"


class GradientSink:
    """Connects a weight with its gradient bucket. Like the parameter's hooks, it holds a weak reference.

    Args:
        weight: the weight to which this sink attaches itself, replacing any earlier sink.
        name: the weight's name, which is passed to ``find_target``.
        find_target: a bound method that returns the gradient's target. Outside a step it returns None, and
            autograd gets the gradient as usual.
    """

    def __init__(
        self, weight: Tensor, name: str, find_target: Callable[[str], GradientTarget | None]
    ) -> None:
        self._name = name
        self._find_target = weakref.WeakMethod(find_target)
        setattr(weight, _SINK_ATTRIBUTE, self)

    def claim(self) -> GradientTarget | None:
        """Return the target to which the caller must write the gradient, or None to use autograd instead."""
        if not has_internal("torch.autograd._is_checkpoint_valid"):
            return None  # autograd then accumulates the gradient itself
        find_target = self._find_target()
        # This is false within torch.autograd.grad, with which a custom layer or loss may ask for a gradient
        # that must not be accumulated.
        accumulates = torch.autograd._is_checkpoint_valid()  # type: ignore[no-untyped-call]  # torch's
        return find_target(self._name) if find_target and accumulates else None

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, so that a pickled or copied weight has no sink."""
        return type(None), ()


def sink_of(weight: Tensor) -> GradientSink | None:
    """Return a weight's sink, or None if it has none or the fast path ``fused_accumulation`` is off."""
    sink: GradientSink | None = getattr(weight, _SINK_ATTRIBUTE, None)
    return sink if sink is not None and is_on("fused_accumulation") else None


def remove_sink(weight: Tensor) -> None:
    """Remove a weight's sink, so that its gradient reaches its bucket through autograd."""
    setattr(weight, _SINK_ATTRIBUTE, None)


class Matmuls(Protocol):
    """The forward, input-gradient and weight-gradient matmuls of linear layers that share an input."""

    def suits(self, inputs: Tensor) -> bool:
        """Return whether a layer should use these matmuls for the inputs [..., K], instead of torch's."""

    def outputs(self, rows: Tensor, weights: Sequence[Tensor]) -> list[Tensor]:
        """Return X Wᵀ for each weight."""

    def input_gradient(self, grads: Sequence[Tensor], weights: Sequence[Tensor]) -> Tensor:
        """Return Σ dY W."""

    def weight_gradient(self, grad: Tensor, rows: Tensor, target: GradientTarget | None) -> Tensor | None:
        """Return dYᵀ X, or add it to a target."""


class OwnMatmuls:
    """``Matmuls`` in the dtype of the tensors."""

    def suits(self, inputs: Tensor) -> bool:
        """Return True, since these are torch's matmuls."""
        return True

    def outputs(self, rows: Tensor, weights: Sequence[Tensor]) -> list[Tensor]:
        """Return X Wᵀ for each weight."""
        return [torch.mm(rows, weight.t()) for weight in weights]

    def input_gradient(self, grads: Sequence[Tensor], weights: Sequence[Tensor]) -> Tensor:
        """Return Σ dY W, added up within the matmuls."""
        total = torch.mm(grads[0], weights[0])
        for grad, weight in zip(grads[1:], weights[1:], strict=True):
            torch.addmm(total, grad, weight, out=total)  # FLOP counters know addmm, but not addmm_
        return total

    def weight_gradient(self, grad: Tensor, rows: Tensor, target: GradientTarget | None) -> Tensor | None:
        """Return dYᵀ X, or add it to a target."""
        if target is None:
            return torch.mm(grad.t(), rows)
        total, accumulates = target
        dtype_option: dict[str, Any] = {} if total.dtype == grad.dtype else {"out_dtype": total.dtype}
        if accumulates:
            torch.addmm(total, grad.t(), rows, out=total, **dtype_option)
        else:
            torch.mm(grad.t(), rows, out=total, **dtype_option)
        return None


def weight_gradients(ctx: Any, grads: Sequence[Tensor], rows: Tensor) -> list[Tensor | None]:
    """Compute the weight gradients in an autograd function's ``backward``.

    The weights must be the function's last inputs, and ``ctx`` must have ``matmuls`` and ``sinks``. An entry
    is None if the gradient is not needed, or was written directly into its bucket.
    """
    needed = ctx.needs_input_grad[-len(grads) :]
    return [
        ctx.matmuls.weight_gradient(grad, rows, sink.claim() if sink else None) if is_needed else None
        for grad, sink, is_needed in zip(grads, ctx.sinks, needed, strict=True)
    ]


def linear(inputs: Tensor, weight: Tensor, matmuls: Matmuls) -> Tensor:
    """Return inputs Wᵀ, of shape [..., N].

    The layer consists of two autograd functions: one saves the tensors and does the backward pass, and one
    does the forward matmul. A single function would save its inputs only after its matmul. Activation
    recomputation stops at the last saved tensor, so this way it skips the last matmul of a block.
    """
    rows = inputs.reshape(-1, inputs.shape[-1])
    placeholder = _LinearBackward.apply(rows, matmuls, weight)  # type: ignore[no-untyped-call]  # torch's
    outputs: Tensor = _LinearForward.apply(placeholder, rows.detach(), matmuls, weight.detach())  # type: ignore[no-untyped-call]  # torch's
    return outputs.view(*inputs.shape[:-1], len(weight))


class _LinearBackward(torch.autograd.Function):
    """Saves the tensors and computes the gradients. Its forward pass returns only a placeholder."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, matmuls: Matmuls, weight: Tensor) -> Tensor:
        ctx.matmuls = matmuls
        ctx.sinks = [sink_of(weight)]
        ctx.save_for_backward(rows, weight)
        return rows.new_empty(()).expand(len(rows), len(weight))

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        rows, weight = ctx.saved_tensors
        grad_rows = ctx.matmuls.input_gradient(grads, [weight]) if ctx.needs_input_grad[0] else None
        return grad_rows, None, *weight_gradients(ctx, grads, rows)


class _LinearForward(torch.autograd.Function):
    """Computes the forward matmul, and passes the gradient on to the placeholder."""

    @staticmethod
    def forward(ctx: Any, placeholder: Tensor, rows: Tensor, matmuls: Matmuls, weight: Tensor) -> Tensor:
        return matmuls.outputs(rows, [weight])[0]

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        return grads[0], None, None, None
