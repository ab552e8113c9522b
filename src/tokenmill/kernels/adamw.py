"""AdamW (arXiv:1711.05101, algorithm 2) over many tensors at once.

    m = β₁ m + (1-β₁) g      v = β₂ v + (1-β₂) g²
    w = w - λ η w - η (m / (1-β₁ᵗ)) / (√(v / (1-β₂ᵗ)) + ε)

The Triton version reads and writes every number once, in one launch for all tensors of a list. Tolerance
against float64: at most twice the error of the reference in float32.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from tokenmill.internals import has_internal
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.jit import Value, constexpr, jit, tl, use_triton

__all__ = ["AdamWConstants", "Tensors", "Update", "choose_update", "update_reference", "update_together"]

_FOREACH = ("mul_", "lerp_", "addcmul_", "sqrt", "add_", "addcdiv_")
_BLOCK = 2048  # numbers that a program changes
_CACHED = 1 << 16  # numbers of each kind that stay in a CPU's cache


@dataclass(frozen=True, kw_only=True)
class AdamWConstants:
    """Hyperparameters of one update."""

    beta1: float
    beta2: float
    eps: float
    decay: float
    """λ η: fraction by which the weights shrink."""
    learning_rate: float
    scale: float
    """Factor for the gradients."""
    mean_bias: float
    """1 - β₁ᵗ."""
    square_bias: float
    """1 - β₂ᵗ."""


@dataclass(frozen=True, kw_only=True)
class Tensors:
    """Lists of tensors that are updated together; an entry of every list belongs to one parameter."""

    masters: list[Tensor]
    """Weights, float32 or float64."""
    means: list[Tensor]
    """Means of gradients, in the masters' dtype."""
    squares: list[Tensor]
    """Means of squared gradients, in the masters' dtype."""
    gradients: list[Tensor]
    """Gradients, in the masters' dtype; they may be overwritten."""


Update = Callable[[Tensors, AdamWConstants], None]
"""Changes masters, means and squares in place."""


def update_reference(tensors: Tensors, constants: AdamWConstants) -> None:
    """Reference AdamW, one parameter at a time.

    √(v / b) + ε = (√v + ε √b) / √b, with b = 1-β₂ᵗ: a division less.
    """
    lists = (tensors.masters, tensors.means, tensors.squares, tensors.gradients)
    root_bias = math.sqrt(constants.square_bias)
    rate = constants.learning_rate * root_bias / constants.mean_bias
    for master, mean, square, gradient in zip(*lists, strict=True):
        gradient.mul_(constants.scale)
        mean.lerp_(gradient, 1 - constants.beta1)
        square.mul_(constants.beta2).addcmul_(gradient, gradient, value=1 - constants.beta2)
        master.mul_(1 - constants.decay)
        root = square.sqrt().add_(constants.eps * root_bias)
        master.addcdiv_(mean, root, value=-rate)


def update_together(tensors: Tensors, constants: AdamWConstants) -> None:
    """AdamW with foreach operations, which need few kernel launches on a GPU.

    A CPU updates as many values at a time as fit into its cache; this does not change the result.
    """
    if not all(has_internal(f"torch._foreach_{name}") for name in _FOREACH):
        update_reference(tensors, constants)
        return
    device = tensors.masters[0].device if tensors.masters else None
    if device is None or device.type != "cpu":
        _update_some(tensors, constants)
        return
    for batch in _batches(tensors):
        masters, means, squares, gradients = map(list, zip(*batch, strict=True))
        _update_some(Tensors(masters=masters, means=means, squares=squares, gradients=gradients), constants)


def _batches(tensors: Tensors) -> Iterator[list[tuple[Tensor, ...]]]:
    """Master, mean, square and gradient of as many parameters, or rows of one, as fit into the cache."""
    batch, total = list[tuple[Tensor, ...]](), 0
    for state in zip(tensors.masters, tensors.means, tensors.squares, tensors.gradients, strict=True):
        count = state[0].numel() // _CACHED
        for rows in zip(*(each.chunk(count) for each in state), strict=True) if count > 1 else [state]:
            if batch and total + rows[0].numel() > _CACHED:
                yield batch
                batch, total = [], 0
            batch.append(rows)
            total += rows[0].numel()
    yield batch


def _update_some(tensors: Tensors, constants: AdamWConstants) -> None:
    gradients, squares = tensors.gradients, tensors.squares
    if constants.scale != 1:
        torch._foreach_mul_(gradients, constants.scale)
    torch._foreach_lerp_(tensors.means, gradients, 1 - constants.beta1)
    torch._foreach_mul_(squares, constants.beta2)
    torch._foreach_addcmul_(squares, gradients, gradients, value=1 - constants.beta2)
    if constants.decay:
        torch._foreach_mul_(tensors.masters, 1 - constants.decay)
    root_bias = math.sqrt(constants.square_bias)
    roots = torch._foreach_sqrt(squares)
    torch._foreach_add_(roots, constants.eps * root_bias)
    rate = constants.learning_rate * root_bias / constants.mean_bias
    torch._foreach_addcdiv_(tensors.masters, tensors.means, roots, value=-rate)


def update_triton(tensors: Tensors, constants: AdamWConstants) -> None:
    """AdamW in one kernel, for contiguous float32 tensors. It does not modify the gradients."""
    device = tensors.masters[0].device
    sizes = torch.tensor([master.numel() for master in tensors.masters])
    blocks = (sizes + _BLOCK - 1) // _BLOCK
    owners = torch.repeat_interleave(torch.arange(len(sizes)), blocks)
    firsts = torch.arange(len(owners)) - (blocks.cumsum(0) - blocks)[owners]
    lists = (tensors.masters, tensors.means, tensors.squares, tensors.gradients)
    table = torch.tensor([[tensor.data_ptr() for tensor in part] for part in lists] + [sizes.tolist()])
    if len(owners):
        _update_kernel[(len(owners),)](
            table.to(device), owners.to(device), firsts.to(device), len(sizes),
            1 - constants.beta1, constants.beta2, 1 - constants.beta2, constants.eps, 1 - constants.decay,
            constants.scale, constants.learning_rate / constants.mean_bias, constants.square_bias,
            BLOCK=_BLOCK, num_warps=8,
        )  # fmt: skip


@jit
def _update_kernel(
    table: Value, owners: Value, firsts: Value, num_tensors: Value, new1: Value, beta2: Value, new2: Value,
    eps: Value, kept: Value, scale: Value, rate: Value, square_bias: Value, BLOCK: constexpr,
) -> None:  # fmt: skip
    """A block of one tensor; ``table`` holds addresses of masters, means, squares, gradients, and sizes."""
    number = tl.pointer_type(tl.float32)
    entry = table + tl.load(owners + tl.program_id(0))
    master = tl.load(entry).to(number)
    mean = tl.load(entry + num_tensors).to(number)
    square = tl.load(entry + 2 * num_tensors).to(number)
    gradient = tl.load(entry + 3 * num_tensors).to(number)
    places = tl.load(firsts + tl.program_id(0)) * BLOCK + tl.arange(0, BLOCK)
    inside = places < tl.load(entry + 4 * num_tensors)
    g = tl.load(gradient + places, mask=inside, other=0.0) * scale
    m = tl.load(mean + places, mask=inside, other=0.0)
    v = tl.load(square + places, mask=inside, other=0.0)
    m += (g - m) * new1
    v = v * beta2 + g * g * new2
    w = tl.load(master + places, mask=inside, other=0.0) * kept
    w -= rate * m / (tl.sqrt(v / square_bias) + eps)
    tl.store(mean + places, m, mask=inside)
    tl.store(square + places, v, mask=inside)
    tl.store(master + places, w, mask=inside)


def choose_update(tensors: Tensors) -> Update:
    """The fastest of the updates that these tensors allow; all of them agree."""
    lists = (tensors.masters, tensors.means, tensors.squares, tensors.gradients)
    if all(_is_plain(tensor) for part in lists for tensor in part) and is_on("adamw"):
        return update_triton
    return update_together


def _is_plain(tensor: Tensor) -> bool:
    return use_triton(tensor) and tensor.dtype == torch.float32 and tensor.is_contiguous()
