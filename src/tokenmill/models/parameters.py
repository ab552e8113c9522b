"""Placement, initialisation and dtypes of a model's parameters.

Modules that own parameters may have ``placements`` (parameter -> Placement; without it they are whole) and
``draws`` (parameter -> Draw; without it the values are those of ``initialise``).
"""

import hashlib
import math
import re
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import Shape

_WRITE_TO_RESIDUAL = (
    "attention.output.weight",
    "mamba.output.weight",
    "mlp.down.weight",
    "mlp.down",
    "mlp.shared.down",
)

OUTSIDE_WIDTH = r"(^|\.)(embed|head|router|conv_[xbc])\.weight$"
"""Matrices with at most one dim that grows with the width of a model; to muP all others are hidden ones."""

Initialiser = Callable[[Shape, torch.Generator], Tensor]
"""Initialiser: returns a whole parameter, float32 on the CPU."""


def replicated_in_region(shape: Shape, layout: Layout) -> Placement:
    """Placement of a parameter that is replicated inside a tensor parallel region.

    Each rank sees the gradient of its own heads or columns only, so gradients are summed.
    """
    sums = ("tp",) if layout.tp.size > 1 else ()
    return Placement(shape=shape, offset=(0,) * len(shape), sums=sums, is_owner=layout.tp.rank == 0)


def placements(model: nn.Module) -> dict[str, Placement]:
    """Parameter name -> placement of this rank's shard in the whole parameter."""
    result = {}
    for prefix, module in model.named_modules():
        known: Mapping[str, Placement] = getattr(module, "placements", {})
        for name, parameter in module.named_parameters(recurse=False):
            full = f"{prefix}.{name}" if prefix else name
            result[full] = known.get(name, Placement.whole(*parameter.shape))
    return result


def initialise(model: nn.Module, *, seed: int) -> None:
    """Draw every whole parameter from a generator of its own, and keep this rank's piece.

    The value depends on seed, name and whole shape alone, never on ranks, on the layers that a rank holds or
    on the order of construction. Matrices: normal with deviation 0.02 cut at three deviations; those that
    write to the residual stream divided by √(2·num_layers) (GPT-2 report, section 2.3), and with muP hidden
    ones by √k (arXiv:2203.03466, table 8). Vectors: one; biases and buffers: zero.

    Args:
        model: a model with a ``config``; its parameters are overwritten. Its ``tied`` names parameters that
            start as copies of another one.
        seed: seed of the run.
    """
    config: Any = model.config
    tied: Mapping[str, str] = getattr(model, "tied", {})
    draws = _draws(model)
    for name, placement in placements(model).items():
        source = tied.get(name, name)
        draw = draws.get(name) or _default_draw(source, placement.shape, config)
        whole = draw(placement.shape, _generator(source, seed))
        parameter = model.get_parameter(name)
        box = tuple(
            slice(start, start + size) for start, size in zip(placement.offset, parameter.shape, strict=True)
        )
        with torch.no_grad():
            parameter.copy_(whole[box])
    for buffer in model.buffers():
        buffer.zero_()


def fill_buffers(model: nn.Module, device: torch.device) -> None:
    """Allocate zeroed buffers on a device, for a model built on the meta device."""
    for module in model.modules():
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, torch.zeros_like(buffer, device=device))


ModelT = TypeVar("ModelT", bound=nn.Module)


def set_dtype(model: ModelT, dtype: torch.dtype) -> ModelT:
    """Cast floating parameters and buffers; those in a module's ``exact`` stay in at least float32."""
    exact = torch.promote_types(dtype, torch.float32)
    kept = {
        id(value): value.data.to(exact)
        for module in model.modules()
        for name in getattr(module, "exact", ())
        for value in [getattr(module, name)]
    }
    for value in (*model.parameters(), *model.buffers()):
        if value.is_floating_point():
            value.data = kept.get(id(value), value.data.to(dtype))
    return model


def exact_names(model: nn.Module) -> set[str]:
    """Parameters and buffers that stay in at least float32, whatever the dtype of the model."""
    return {
        f"{prefix}.{name}" if prefix else name
        for prefix, module in model.named_modules()
        for name in getattr(module, "exact", ())
    }


def normal(deviation: float) -> Initialiser:
    """Normal initialiser, truncated at three standard deviations."""

    def draw(shape: Shape, generator: torch.Generator) -> Tensor:
        values = torch.empty(shape, dtype=torch.float32, device="cpu")
        bound = 3 * deviation
        return nn.init.trunc_normal_(values, std=deviation, a=-bound, b=bound, generator=generator)

    return draw


def constant(value: float) -> Initialiser:
    """Constant initialiser."""

    def draw(shape: Shape, _: torch.Generator) -> Tensor:
        return torch.full(shape, value, dtype=torch.float32, device="cpu")

    return draw


def _draws(model: nn.Module) -> dict[str, Initialiser]:
    return {
        f"{prefix}.{name}" if prefix else name: draw
        for prefix, module in model.named_modules()
        for name, draw in getattr(module, "draws", {}).items()
    }


def _default_draw(name: str, shape: Shape, config: Any) -> Initialiser:
    if len(shape) == 1:
        return constant(0.0 if name.endswith("bias") else 1.0)
    divisor = 2 * config.num_layers if name.endswith(_WRITE_TO_RESIDUAL) else 1
    if not re.search(OUTSIDE_WIDTH, name):
        divisor *= config.width_factor
    return normal(0.02 / math.sqrt(divisor))


def _generator(name: str, seed: int) -> torch.Generator:
    digest = hashlib.sha256(f"{seed}:{name}".encode()).digest()
    return torch.Generator("cpu").manual_seed(int.from_bytes(digest[:8], "little") >> 1)
