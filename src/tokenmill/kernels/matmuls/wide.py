"""Wide matmuls, which multiply 16-bit operands and keep the result in float32.

They are used to accumulate weight gradients, and for the router logits of mixture-of-experts layers. The
product of two bfloat16 numbers is exact in float32, and tensor cores accumulate in float32. So on a GPU, the
result equals a float32 matmul of the same values, at the speed of bfloat16 and without copies.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.jit import apply
from tokenmill.kernels.libraries.checks import LibraryCheck, passes


def add_matmul(total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add ``left @ right`` in place to ``total``, which may have a wider dtype than the operands."""
    is_fused = is_on("fused_accumulation")
    if is_fused and total.dtype == left.dtype:
        torch.addmm(total, left, right, out=total)
    elif is_fused and passes_wide_check(left.device):
        torch.addmm(total, left, right, out_dtype=total.dtype, out=total)
    else:
        total += left @ right


def wide_linear(inputs: Tensor, weight: Tensor) -> Tensor:
    """Return inputs Wᵀ in at least float32, for inputs [..., K] and a weight [N, K]."""
    wide_dtype = torch.promote_types(inputs.dtype, torch.float32)
    is_16_bit = inputs.dtype == weight.dtype != wide_dtype
    if not (is_16_bit and is_on("wide_matmul") and passes_wide_check(inputs.device)):
        return functional.linear(inputs.to(wide_dtype), weight.to(wide_dtype))
    outputs: Tensor = apply(_WideLinear, inputs.flatten(0, -2), weight)
    return outputs.view(*inputs.shape[:-1], len(weight))


def passes_wide_check(device: torch.device) -> bool:
    """Return whether a device supports wide matmuls, and their results agree with the CPU's."""
    return not torch.compiler.is_compiling() and any(passes(check, device) for check in wide_checks(device))


def wide_checks(device: torch.device) -> list[LibraryCheck]:
    """Return the self-check of torch's matmuls with ``out_dtype``, if the device supports them.

    For bfloat16, they need an NVIDIA GPU from Ampere on.
    """
    is_nvidia = device.type == "cuda" and not torch.version.hip
    return [_CHECK] if is_nvidia and torch.cuda.get_device_capability(device) >= (8, 0) else []


def _multiply_as_jobs_do(rows: Tensor, weight: Tensor, grad: Tensor) -> list[Tensor]:
    """Run the wide matmuls that a job uses: a layer's output, and its weight's gradient.

    The gradient is first written over NaNs, and then added again in place.
    """
    total = torch.full_like(weight, torch.nan, dtype=torch.float32)
    torch.mm(grad.t(), rows, out_dtype=torch.float32, out=total)
    torch.addmm(total, grad.t(), rows, out_dtype=torch.float32, out=total)
    return [torch.mm(rows, weight.t(), out_dtype=torch.float32), total]


_CHECK = LibraryCheck(
    name="torch's matmul into float32",
    kernel=_multiply_as_jobs_do,
    reference=lambda rows, weight, grad: [rows @ weight.t(), 2 * grad.t() @ rows],
    shapes=[(200, 128), (96, 128), (200, 96)],
    tolerance=1e-4,  # so that a result which was rounded to bfloat16 fails
    has_gradients=False,
)


class _WideLinear(torch.autograd.Function):
    """A linear layer with 16-bit operands and a float32 output."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(rows, weight)
        return torch.mm(rows, weight.t(), out_dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor]:
        rows, weight = ctx.saved_tensors
        grad = gradients[0].to(rows.dtype)  # 16 bits, like the output gradient of every other layer
        return grad @ weight, grad.t() @ rows
