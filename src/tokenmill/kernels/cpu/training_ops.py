"""Causal attention and GELU for training on one CPU thread, in eager and in compiled models.

``kernels.attention`` and the transformer call these functions, and ``training_code`` generates their kernels.
The results are bit for bit the same with and without gradients. An eager model calls the kernels through an
autograd function, and a compiled model through the custom operator ``tokenmill::cpu_pass``.
"""

import functools
import importlib
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.base.internals import has_internal
from tokenmill.errors import MissingExtraError, VersionError
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.cpu.one_thread import MIN_TRAINING_VALUES
from tokenmill.kernels.jit import apply
from tokenmill.kernels.sizes import CPU_QUERY_TILE

MAX_SEQ_LEN = 512
"""Longest sequence for the attention kernel, whose copies of a head must fit in the cache."""
_HEAD_DIMS = (16, 32, 48, 64, 80, 96, 112, 128)
_OPERATOR = "tokenmill::cpu_pass"


def gelu(inputs: Tensor) -> Tensor:
    """Return GELU(x) = x Φ(x), from the CPU kernel where it applies and from torch otherwise."""
    return _call("gelu", inputs) if _suits(inputs) else functional.gelu(inputs)


def suits_short_attention(query: Tensor, key: Tensor, value: Tensor) -> bool:
    """Return whether ``short_attention`` supports these tensors [B, H, S, D].

    Call this first, because the kernel checks no bounds.
    """
    if query.dim() != 4 or not query.shape == key.shape == value.shape:
        return False
    seq_len, head_dim = query.shape[2:]
    is_supported_shape = seq_len <= MAX_SEQ_LEN and seq_len % CPU_QUERY_TILE == 0 and head_dim in _HEAD_DIMS
    return is_supported_shape and _suits(query, key, value)


def short_attention(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    """Return the causal attention [B, H, S, D] of short sequences, computed by the CPU kernel."""
    out = _call("attention", *[heads.transpose(1, 2) for heads in (query, key, value)])
    return out.transpose(1, 2)


def _suits(*tensors: Tensor) -> bool:
    """Return whether the kernels can be used, and the tensors are large float32 CPU tensors."""
    are_cpu_float32 = all(
        type(tensor) is Tensor and tensor.is_cpu and tensor.dtype == torch.float32 for tensor in tensors
    )
    if not are_cpu_float32:
        return False
    return tensors[0].numel() >= MIN_TRAINING_VALUES and _can_run() and is_on("cpu_kernels")


def _can_run() -> bool:
    """Return whether torch's current settings allow the kernels, and their module can be imported."""
    if torch.get_num_threads() > 1 or torch.is_inference_mode_enabled() or torch.is_autocast_enabled("cpu"):
        return False
    if (
        has_internal("torch._C._are_functorch_transforms_active")
        and torch._C._are_functorch_transforms_active()
    ):
        return False  # the tensors of torch.func have no memory to read
    return torch.get_float32_matmul_precision() == "highest" and _load_code() is not None


# This does the same as torch.compiler.assume_constant_result, but avoids the slow import of the compiler.
vars(_can_run)["_dynamo_marked_constant"] = True


@functools.cache
def _load_code() -> Any:
    try:
        return importlib.import_module("tokenmill.kernels.cpu.training_code")
    except (MissingExtraError, VersionError):
        return None


def _run_gelu(arrays: list[Tensor], *, is_backward: bool) -> None:
    code = _load_code()
    code.launch(code.gelu, [arrays[0].numel(), *map(Tensor.data_ptr, arrays)], is_backward=is_backward)


def _run_attention(arrays: list[Tensor], *, is_backward: bool) -> None:
    code = _load_code()
    batch_size, seq_len, num_heads, head_dim = arrays[0].shape
    scratch = arrays[0].new_empty(code.count_scratch_values(seq_len, head_dim))
    integers = [batch_size, seq_len, num_heads, scratch.data_ptr(), *map(Tensor.data_ptr, arrays)]
    code.launch(code.attention, integers, head_dim=head_dim, is_backward=is_backward)


_RUNNERS = {"gelu": _run_gelu, "attention": _run_attention}


def _allocate(name: str, is_backward: bool, inputs: Sequence[Tensor]) -> list[Tensor]:
    """Allocate the outputs of a pass: one tensor, or one gradient per input of the forward pass."""
    num_outputs = len(inputs) - 1 if is_backward else 1
    return [inputs[0].new_empty(inputs[0].shape) for _ in range(num_outputs)]


def _run(name: str, is_backward: bool, inputs: Sequence[Tensor]) -> list[Tensor]:
    """Run the forward or backward pass of the kernel ``name``, on tensors that all have one shape.

    The last input of a backward pass is the output's gradient.
    """
    assert all(tensor.shape == inputs[0].shape and tensor.dtype == torch.float32 for tensor in inputs)
    outputs = _allocate(name, is_backward, inputs)
    _RUNNERS[name]([*map(Tensor.contiguous, inputs), *outputs], is_backward=is_backward)
    return outputs


def _call(name: str, *inputs: Tensor) -> Tensor:
    """Run a kernel's forward pass, with support for gradients.

    Only a compiled graph uses the custom operator, because dispatching it is slow.
    """
    if torch.compiler.is_compiling():
        output: Tensor = torch.ops.tokenmill.cpu_pass(name, False, list(inputs))[0]
    else:
        output = apply(_EagerPass, name, *inputs)
    return output


class _EagerPass(torch.autograd.Function):
    """Autograd function that runs the CPU kernel ``name`` outside torch.compile."""

    @staticmethod
    def forward(ctx: Any, name: str, *inputs: Tensor) -> Tensor:
        ctx.kernel_name = name
        ctx.save_for_backward(*inputs)
        return _run(name, False, inputs)[0]

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        if torch.is_grad_enabled():  # a custom loss wants second derivatives, which the kernels lack
            return None, *_differentiate_in_torch(ctx.kernel_name, ctx.saved_tensors, grads)
        return None, *_run(ctx.kernel_name, True, [*ctx.saved_tensors, *grads])


def _differentiate_in_torch(name: str, saved: Sequence[Tensor], grads: Sequence[Tensor]) -> Sequence[Tensor]:
    """Compute a kernel's gradients with torch's operations, so that they are differentiable too."""
    inputs = [tensor if tensor.requires_grad else tensor.detach().requires_grad_() for tensor in saved]
    if name == "gelu":
        output = functional.gelu(inputs[0])
    else:
        query, key, value = (heads.transpose(1, 2) for heads in inputs)
        output = functional.scaled_dot_product_attention(query, key, value, is_causal=True).transpose(1, 2)
    return torch.autograd.grad(output, inputs, grads, create_graph=True)


def _save_in_graph(ctx: Any, inputs: tuple[str, bool, list[Tensor]], output: list[Tensor]) -> None:
    ctx.kernel_name, _, tensors = inputs
    ctx.save_for_backward(*tensors)


def _backward_in_graph(ctx: Any, grads: list[Tensor]) -> tuple[None, None, list[Tensor]]:
    return None, None, torch.ops.tokenmill.cpu_pass(ctx.kernel_name, True, [*ctx.saved_tensors, *grads])


# Register the custom operator that compiled graphs use. ``_allocate`` gives its output shapes for tracing.
torch.library.define(_OPERATOR, "(str name, bool is_backward, Tensor[] inputs) -> Tensor[]")
torch.library.impl(_OPERATOR, "cpu", _run)
torch.library.impl(_OPERATOR, "meta", _allocate)
torch.library.register_autograd(_OPERATOR, _backward_in_graph, setup_context=_save_in_graph)
