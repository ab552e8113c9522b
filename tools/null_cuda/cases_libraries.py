"""Kernels of libraries: their checks pass, layers use them without a sync, and a failure ends their use."""

import functools
import importlib.machinery
import itertools
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest import mock

import torch
from tools.lib import parity_runs
from tools.lib.program import new_row
from tools.null_cuda import one_rank
from tools.null_cuda.cases import Rows, case, same_as_cpu
from tools.null_cuda.device import counting, triton_launches
from torch import Tensor
from torch.nn.attention import current_flash_attention_impl

from tokenmill.kernels import adamw, gated_delta, grouped_mm, norm, ssd
from tokenmill.kernels.attention import attention
from tokenmill.kernels.attention_masks import packed_sequences
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, turned_off
from tokenmill.kernels.jit import triton_kernels
from tokenmill.kernels.libraries import checks
from tokenmill.kernels.libraries.attention_forms import FLASH_FORMS, build_joint_check
from tokenmill.kernels.matmuls import wide
from tokenmill.models.delta_net import GatedDeltaNet
from tokenmill.models.layers.delta_net import DeltaNetConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.mamba import Mamba
from tokenmill.models.presets import preset
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.linear import sink_of
from tokenmill.parallel.mesh import Mesh
from tokenmill.training.optimization.optimizer import AdamW
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.recompute import block_runner

GPU = torch.device("cuda", 0)
_SCAN = "chunk_o.chunk_fwd_kernel_o"
_LAYERS: dict[str, Callable[[], torch.nn.Module]] = {
    "Gated DeltaNet": lambda: GatedDeltaNet(
        32, DeltaNetConfig(num_heads=2, num_key_heads=1, key_dim=16, value_dim=16), 1e-5, Layout.alone()
    ),
    "Mamba-2": lambda: Mamba(32, MambaConfig(num_heads=2, head_dim=16, state_size=16), 1e-5, Layout.alone()),
}


def _build_passes(name: str) -> Callable[[], list[Tensor]]:
    """Return a function for a layer's output and gradients, with documents and selective recomputation."""
    torch.manual_seed(0)
    layer: Any = _LAYERS[name]()
    for key, parameter in layer.named_parameters():
        values = 0.3 * torch.randn(parameter.shape) - (2 if key == "dt_bias" else 0)
        parameter.data = values if key in layer.exact else values.bfloat16()
    layer.to(GPU)
    x, grad = (each.bfloat16().to(GPU) for each in torch.randn(2, 1, 100, 32))
    block = functools.partial(layer, positions=(torch.arange(100)[None] % 70).to(GPU))
    recomputed: Any = block_runner("selective")

    def run() -> list[Tensor]:
        output = recomputed(block, x.requires_grad_())
        return [output.detach(), *torch.autograd.grad(output, [x, *layer.parameters()], grad)]

    return run


@case(mode="count")
def recurrent_syncs() -> Rows:
    """Both passes over documents, once the kernels are tuned."""
    for name in _LAYERS:
        run = _build_passes(name)
        run()
        before = triton_launches[_SCAN]
        with counting() as counts:
            run()
        yield new_row(f"{name}, scans by fla-core", triton_launches[_SCAN] - before, "launches", at_least=2)
        yield new_row(name, counts.syncs, "syncs", at_most=0)


@case(mode="compute")
def recurrent_values() -> Rows:
    """Layers in bfloat16, whose first pass makes the check, against torch's operations."""
    for name in _LAYERS:
        run = _build_passes(name)
        before = triton_launches[_SCAN]
        actual = run()
        yield new_row(f"{name}, scans by fla-core", triton_launches[_SCAN] - before, "launches", at_least=3)
        with triton_kernels(is_on=False):
            errors = [(a - b).float().norm() / b.float().norm() for a, b in zip(actual, run(), strict=True)]
        yield new_row(
            f"{name}, worst tensor", float(torch.stack(errors).max()), "of its norm", 4, at_most=0.3
        )


@case(mode="compute")
def margins() -> Rows:
    """Sound kernels are far within the tolerance of their checks."""
    own_flash = build_joint_check("torch's FlashAttention", FLASH_FORMS, 64, torch.bfloat16)
    scans = gated_delta._build_check((1, 32), (2, 32)), ssd._build_check(2, 16, 32)
    of_torch = *grouped_mm.grouped_mm_checks(GPU), *wide.wide_checks(GPU), *adamw.adamw_checks(GPU)
    for check in (own_flash, *of_torch, *scans):
        yield new_row(
            check.name, checks.measure_deviation(check, GPU), "deviation", 4, at_most=check.tolerance
        )


def _norm_passes(width: int, device: str, *, is_frozen: bool) -> Tensor:
    values = torch.randn(5, width, generator=torch.Generator().manual_seed(0)).to(device)
    inputs = values[::2].requires_grad_()
    weight = values[1].requires_grad_(not is_frozen)
    normed = norm.rms_norm(inputs, weight, 0.1)
    grads = torch.autograd.grad(normed, [inputs] if is_frozen else [inputs, weight], values[2:])
    return torch.cat([each.detach().flatten() for each in (normed, *grads)])


@case(mode="compute", is_quick=True)
def fused_norm() -> Rows:
    """Wide rows take torch's RMSNorm, and in plain mode narrow ones do too."""
    for width, is_plain, is_frozen in itertools.product((48, 2048), (False, True), (False, True)):
        name = f"width {width}, plain {is_plain}, frozen {is_frozen}"
        with turned_off(FAST_PATHS if is_plain else ()), counting() as counts:
            row = same_as_cpu(name, functools.partial(_norm_passes, width, is_frozen=is_frozen))
        assert counts.triton == (2 if width == 48 and not is_plain else 0), name
        assert counts.launches <= 5, f"{name}: {counts.launches} launches, so torch has not fused it"
        yield row


@case(mode="count", is_quick=True)
def adamw_step() -> Rows:
    """A clipped update of a billion weights, fused and in plain mode; plans allow no memory for it."""
    shapes = [(128_256, 4096), *[(14_336, 4096)] * 8, (4096,), (0, 4096)]
    values = {str(index): torch.empty(shape, device=GPU) for index, shape in enumerate(shapes)}
    gradients = {name: torch.empty_like(value) for name, value in values.items()}
    optimizer = AdamW(values, OptimizerConfig())
    for name, off, max_megabytes in (("fused", (), 1), ("plain", FAST_PATHS, 140)):
        with turned_off(off), counting() as counts:
            optimizer.step(gradients, learning_rate=0.1, scale=0.5)
        extra = (counts.peak_bytes - torch.cuda.memory_allocated()) / 1e6
        yield new_row(f"{name}, {counts.launches} launches", extra, "MB", 0, at_most=max_megabytes)
        yield new_row(name, counts.syncs + counts.uploads, "syncs and uploads", at_most=0)


def _step_gradients() -> tuple[Tensor, int]:
    """Return the gradient of a step in bfloat16, and the number of weights whose matmuls add to a bucket."""
    world = one_rank.world_of(0, Mesh())
    with mock.patch("tokenmill.parallel.parts.MIN_OWN_BUCKET_VALUES", 1), triton_kernels(is_on=False):
        learner = parity_runs.make_learner(world, preset("test", 320), ParallelConfig(), torch.bfloat16)
        learner.learn(1)
    [buckets] = learner.model.buckets
    gradient = torch.cat([each.flatten().cpu() for each in buckets.gradients.values()])
    return gradient, sum(sink_of(each) is not None for each in buckets.parameters.values())


@case(mode="compute")
def wide_fallback() -> Rows:
    """A GPU that fails the check of matmuls into float32 gets the same gradient without them."""
    fused, num_fused = _step_gradients()
    wrong = replace(wide._CHECK, name="a wrong matmul", kernel=lambda *inputs: inputs)
    with mock.patch.object(wide, "_CHECK", wrong):
        plain, num_left = _step_gradients()
    yield new_row("fused after a passed check", num_fused, "weights", at_least=1)
    yield new_row("fused after a failed check", num_left, "weights", at_most=0)
    yield new_row("difference", float((fused - plain).norm() / plain.norm()), "of the norm", 4, at_most=0.01)


def _install_flash_4() -> mock.Mock:
    """Put a module in FlashAttention-4's place that only allocates, and refuses wide heads."""

    def forward(query: Tensor, *_: Tensor, **__: Any) -> tuple[Tensor, Tensor]:
        if query.shape[-1] > 64:
            raise NotImplementedError("this head dim")
        return torch.empty_like(query), query.new_empty(query[..., 0].mT.shape, dtype=torch.float32)

    module = mock.Mock(__spec__=importlib.machinery.ModuleSpec("flash_attn.cute", None))
    module._flash_attn_fwd.side_effect = forward
    module._flash_attn_bwd.side_effect = lambda *inputs, **_: tuple(map(torch.empty_like, inputs[:3]))
    sys.modules.update(dict.fromkeys(("flash_attn.cute", "flash_attn.cute.interface"), module))
    return module


@case(mode="compute")
def flash_choice() -> Rows:
    """The choice alone, through torch's real registry; the stand-in supplies the values."""
    module = _install_flash_4()
    is_supported = torch.cuda.get_device_capability()[0] in (9, 10)
    mask = packed_sequences((9, 11), device=GPU)
    for when, head_dim, is_used in (
        ("first", 64, is_supported),
        ("failing", 128, False),
        ("after", 64, False),
    ):
        query = torch.ones(1, 2, 20, head_dim, dtype=torch.bfloat16, device=GPU, requires_grad=True)
        output = attention(query, query, query, mask)
        module.reset_mock()
        torch.autograd.grad(output, query, output)
        found = current_flash_attention_impl() == "FA4", module._flash_attn_bwd.called
        yield new_row(f"{when}, head dim {head_dim}", found.count(not is_used), "errors", at_most=0)
