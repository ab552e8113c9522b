"""The AdamW update (arXiv:1711.05101, algorithm 2) over many tensors at once.

    m = β₁ m + (1-β₁) g      v = β₂ v + (1-β₂) g²
    w = w - λ η w - η (m / (1-β₁ᵗ)) / (√(v / (1-β₂ᵗ)) + ε)

The trainer's optimizer calls ``choose_update``. Here w are the *masters* (master weights), m the *means* and
v the *squares*. The *state* of a parameter is the tuple (master, mean, square, gradient).

Float32 masters normally use torch's fused kernel, which reads and writes every number once. Checks that
compare gradients do not cover the optimizer, so that kernel is compared with the reference before its first
use.
"""

import functools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from tokenmill.base.internals import has_internal
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.libraries.checks import LibraryCheck, passes

# The private torch operators that this module needs: foreach operations, and the fused kernel's signature.
_FOREACH = ("mul_", "lerp_", "addcmul_", "sqrt", "add_", "addcdiv_")
_FUSED_ARGUMENTS = (
    "self grads exp_avgs exp_avg_sqs max_exp_avg_sqs state_steps "
    "lr beta1 beta2 weight_decay eps amsgrad maximize"
)
_LATE_STEP = 1e30  # a step so late that βᵗ is zero, which turns off the fused kernel's bias correction
_CPU_BATCH = 1 << 16  # batch size on a CPU, in parameters, so that a batch stays in the cache
_CPU_VECTOR = 16  # numbers in a CPU's widest vector, and in the cache line by which threads divide the work
_GPU_BATCH = 1 << 24  # batch size on a GPU; without it, the square roots would take as much memory as v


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
    """The factor by which the gradients are multiplied first."""
    mean_bias: float
    """The bias correction of the first moment, 1 - β₁ᵗ."""
    square_bias: float
    """The bias correction of the second moment, 1 - β₂ᵗ."""


@dataclass(frozen=True, kw_only=True)
class Tensors:
    """The tensors of an update, as parallel lists with one entry per parameter."""

    masters: list[Tensor]
    """The master weights, float32 or float64."""
    means: list[Tensor]
    """The first moments (moving averages of gradients), in the masters' dtype."""
    squares: list[Tensor]
    """The second moments (moving averages of squared gradients), in the masters' dtype."""
    gradients: list[Tensor]
    """The gradients, in the masters' dtype. An update may overwrite them."""


Update = Callable[[Tensors, AdamWConstants], None]
"""An AdamW implementation, which changes masters, means and squares in place."""


def update_reference(tensors: Tensors, constants: AdamWConstants) -> None:
    """Apply the reference AdamW update, one parameter at a time.

    It saves a division by using √(v / b) + ε = (√v + ε √b) / √b, with b = 1-β₂ᵗ.
    """
    lists = (tensors.masters, tensors.means, tensors.squares, tensors.gradients)
    root_bias = math.sqrt(constants.square_bias)
    step_size = constants.learning_rate * root_bias / constants.mean_bias
    for master, mean, square, gradient in zip(*lists, strict=True):
        gradient.mul_(constants.scale)
        mean.lerp_(gradient, 1 - constants.beta1)
        square.mul_(constants.beta2).addcmul_(gradient, gradient, value=1 - constants.beta2)
        master.mul_(1 - constants.decay)
        denominator = square.sqrt().add_(constants.eps * root_bias)
        master.addcdiv_(mean, denominator, value=-step_size)


def update_together(tensors: Tensors, constants: AdamWConstants) -> None:
    """Apply AdamW with foreach operations, which need few kernel launches on a GPU.

    The values are updated in batches, which does not change the result.
    """
    if not all(has_internal(f"torch._foreach_{name}") for name in _FOREACH):
        update_reference(tensors, constants)
        return
    for batch in _batches(tensors):
        _update_batch(_join_states(batch), constants)


def _batches(tensors: Tensors) -> Iterator[list[tuple[Tensor, ...]]]:
    """Yield batches of (master, mean, square, gradient), splitting large parameters by rows."""
    batch = list[tuple[Tensor, ...]]()
    batch_numel = 0
    for state in zip(tensors.masters, tensors.means, tensors.squares, tensors.gradients, strict=True):
        master = state[0]
        max_numel = _CPU_BATCH if master.is_cpu else _GPU_BATCH
        num_chunks = master.numel() // max_numel
        chunks: list[tuple[Tensor, ...]] = [state]
        if num_chunks > 1:
            chunks = list(zip(*(tensor.chunk(num_chunks) for tensor in state), strict=True))
        for chunk in chunks:
            chunk_numel = chunk[0].numel()
            if batch and batch_numel + chunk_numel > max_numel:
                yield batch
                batch = []
                batch_numel = 0
            batch.append(chunk)
            batch_numel += chunk_numel
    if batch:
        yield batch


def _update_batch(tensors: Tensors, constants: AdamWConstants) -> None:
    """Apply the steps of ``update_reference`` to one batch of parameters, with foreach operations."""
    gradients = tensors.gradients
    squares = tensors.squares
    if constants.scale != 1:
        torch._foreach_mul_(gradients, constants.scale)
    torch._foreach_lerp_(tensors.means, gradients, 1 - constants.beta1)
    torch._foreach_mul_(squares, constants.beta2)
    torch._foreach_addcmul_(squares, gradients, gradients, value=1 - constants.beta2)
    if constants.decay:
        torch._foreach_mul_(tensors.masters, 1 - constants.decay)
    root_bias = math.sqrt(constants.square_bias)
    denominators = torch._foreach_sqrt(squares)
    torch._foreach_add_(denominators, constants.eps * root_bias)
    step_size = constants.learning_rate * root_bias / constants.mean_bias
    torch._foreach_addcdiv_(tensors.masters, tensors.means, denominators, value=-step_size)


def update_fused(tensors: Tensors, constants: AdamWConstants) -> None:
    """Apply AdamW with the kernel of ``torch.optim.AdamW(fused=True)``, for contiguous float32 tensors.

    That kernel would compute 1 - βᵗ in float32, from a step counter on the device. It is instead given a step
    at which both bias corrections are one. The true corrections are folded into the learning rate and eps, as
    in ``update_reference``.
    """
    # Drop empty tensors. A rank may have no rows of a parameter, and torch compares even their strides.
    lists = (tensors.masters, tensors.gradients, tensors.means, tensors.squares)
    masters, gradients, means, squares = (
        [tensor for tensor in tensor_list if tensor.numel()] for tensor_list in lists
    )
    if not masters:
        return
    root_bias = math.sqrt(constants.square_bias)
    step_size = constants.learning_rate * root_bias / constants.mean_bias
    if not step_size or not constants.scale:  # the kernel's arguments below would divide by zero
        update_together(tensors, constants)
        return
    steps = [masters[0].new_full((), _LATE_STEP)] * len(masters)
    gradient_divisor = None if constants.scale == 1 else masters[0].new_full((), 1 / constants.scale)
    # The kernel multiplies ``weight_decay`` by ``lr``, and divides the gradients by ``grad_scale``.
    torch.ops.aten._fused_adamw_.default(
        masters, gradients, means, squares, [], steps,
        lr=step_size, beta1=constants.beta1, beta2=constants.beta2, weight_decay=constants.decay / step_size,
        eps=constants.eps * root_bias, amsgrad=False, maximize=False, grad_scale=gradient_divisor,
    )  # fmt: skip


def update_in_whole_vectors(tensors: Tensors, constants: AdamWConstants) -> None:
    """Apply ``update_fused`` on a CPU, with bitwise equal results however a parameter is sharded.

    The kernel rounds differently for the numbers after a tensor's last whole SIMD vector. Those numbers are
    therefore updated in a padded copy, and so is a tensor that is not contiguous.
    """
    in_place: list[Sequence[Tensor]] = []
    for state in zip(tensors.masters, tensors.means, tensors.squares, tensors.gradients, strict=True):
        numel = state[0].numel()
        if not all(tensor.is_contiguous() for tensor in state):
            _update_padded(state, constants)
        elif numel % _CPU_VECTOR:
            tail_start = numel - numel % _CPU_VECTOR
            in_place.append([tensor.view(-1)[:tail_start] for tensor in state])
            _update_padded([tensor.view(-1)[tail_start:] for tensor in state], constants)
        else:
            in_place.append(state)
    if in_place:
        update_fused(_join_states(in_place), constants)


def _update_padded(state: Sequence[Tensor], constants: AdamWConstants) -> None:
    """Update one parameter in copies that are padded to whole vectors, and copy the results back."""
    numel = state[0].numel()
    padding = -numel % _CPU_VECTOR
    copies = [tensor.new_zeros(numel + padding) for tensor in state]
    for original, copy in zip(state, copies, strict=True):
        copy[:numel].view_as(original).copy_(original)
    update_fused(_join_states([copies]), constants)
    # The last tensor of a state is the gradient, which need not be copied back.
    for original, copy in zip(state[:-1], copies[:-1], strict=True):
        original.copy_(copy[:numel].view_as(original))


def _join_states(states: Sequence[Sequence[Tensor]]) -> Tensors:
    """Regroup one (master, mean, square, gradient) per parameter into four parallel lists."""
    masters, means, squares, gradients = map(list, zip(*states, strict=True))
    return Tensors(masters=masters, means=means, squares=squares, gradients=gradients)


def choose_update(tensors: Tensors) -> Update:
    """Return the fastest AdamW implementation for these tensors. All agree up to rounding."""
    all_tensors = [*tensors.masters, *tensors.means, *tensors.squares, *tensors.gradients]
    can_fuse = bool(all_tensors) and all(map(_suits_fused, all_tensors)) and _has_fused()
    if can_fuse and is_on("adamw") and passes(_CHECK, all_tensors[0].device):
        return update_in_whole_vectors if all_tensors[0].is_cpu else update_fused
    return update_together


def _suits_fused(tensor: Tensor) -> bool:
    return tensor.dtype == torch.float32 and (tensor.is_cpu or (tensor.is_cuda and tensor.is_contiguous()))


def _has_fused() -> bool:
    return has_internal("torch.ops.aten._fused_adamw_", _FUSED_ARGUMENTS)


def trial_update(update: Update, *inputs: Tensor) -> list[Tensor]:
    """Run one update on four random vectors, and return the new weights and moments.

    The hyperparameters are chosen so that each of them affects the result.
    """
    master, mean, root, gradient = (tensor.float() for tensor in inputs)
    square = root.square()
    # Split the vectors unevenly, because torch's kernel has separate loops for aligned and unaligned tensors.
    masters, means, squares, gradients = (
        list(tensor.tensor_split([1024, 1025])) for tensor in (master, mean, square, gradient)
    )
    constants = AdamWConstants(
        beta1=0.9, beta2=0.95, eps=0.4, decay=0.1, learning_rate=0.5, scale=0.7, mean_bias=0.3,
        square_bias=0.2,
    )  # fmt: skip
    update(Tensors(masters=masters, means=means, squares=squares, gradients=gradients), constants)
    return [master, mean, square]


_CHECK = LibraryCheck(
    name="torch's fused AdamW",
    kernel=functools.partial(trial_update, update_fused),
    reference=functools.partial(trial_update, update_reference),
    shapes=[(70_000,)] * 4,  # more than one block of the kernel
    dtype=torch.float32,
    tolerance=1e-5,
    has_gradients=False,
)


def adamw_checks(_device: torch.device) -> list[LibraryCheck]:
    """Return the check of torch's fused kernel, which every GPU can run."""
    return [_CHECK] if _has_fused() else []
