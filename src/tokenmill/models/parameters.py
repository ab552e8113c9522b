"""Placement, initialisation and dtypes of a model's parameters.

Modules that own parameters may have ``placements`` (parameter -> Placement; without it they are whole) and
``draws`` (parameter -> Draw; without it the values are those of ``initialise``). Buffers start at their
module's ``buffer_values`` (buffer -> tensor), or else at its ``buffer_value``, or at zero; one that is named
in ``draws`` is then drawn as a parameter is.
"""

import hashlib
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from tokenmill.base.internals import has_internal
from tokenmill.errors import InputError
from tokenmill.kernels.random_normal import fill_normal
from tokenmill.models.parameter_shapes import OUTSIDE_WIDTH
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import Shape

__all__ = [
    "Initialiser",
    "ModelT",
    "check_finite",
    "draw_box",
    "exact_names",
    "fill_buffers",
    "initialise",
    "placements",
    "set_dtype",
]

_WRITE_TO_RESIDUAL = (
    ".output.weight",  # of every mixer
    "mlp.down.weight",
    "mlp.down",
    "mlp.shared.down",
)

_FAN_IN_GAIN = 0.6

Initialiser = Callable[[Shape, torch.Generator], Tensor]
"""Initialiser: returns a whole parameter, float32 on the CPU."""
MAX_DRAWN_WHOLE = 1 << 20
"""Largest matrix, in elements, that a rank draws whole to keep a piece of it."""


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
    """Draw this rank's piece of every parameter.

    The value depends on seed, name and whole shape alone, never on ranks, on the device, on the layers that
    a rank holds or on the order of construction. Matrices: normal with deviation 0.02 cut at three
    deviations; those that write to the residual stream divided by √(2·num_layers) (GPT-2 report, section
    2.3), and with muP hidden ones by √k (arXiv:2203.03466, table 8). Vectors: one; biases: zero.
    ``TransformerConfig.init`` and ``init_std`` select other deviations.

    Args:
        model: a model with a ``config``; its parameters are overwritten. Its ``tied`` names parameters that
            start as copies of another one.
        seed: seed of the run.
    """
    for name, placement in placements(model).items():
        draw_box(model, name, model.get_parameter(name), placement.offset, seed=seed)
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            _reset_buffer(module, name, buffer)
    _draw_buffers(model, seed=seed)


def draw_shards(model: nn.Module, find_box: Callable[[str], tuple[Tensor, Placement]], *, seed: int) -> None:
    """Initialise a model with sharded parameters; ``find_box`` returns this rank's part of one, by name."""
    for name, _ in model.named_parameters():
        box, place = find_box(name)
        if box.numel():
            draw_box(model, name, box, place.offset, seed=seed)
    _draw_buffers(model, seed=seed)


def _draw_buffers(model: nn.Module, *, seed: int) -> None:
    """Draw the buffers that their modules name in ``draws``; every rank holds them whole."""
    for name, buffer in model.named_buffers():
        prefix, _, own = name.rpartition(".")
        if own in getattr(model.get_submodule(prefix), "draws", {}):
            draw_box(model, name, buffer, (0,) * buffer.dim(), seed=seed)


def _reset_buffer(module: nn.Module, name: str, buffer: Tensor) -> Tensor:
    values = getattr(module, "buffer_values", {}).get(name)
    return buffer.fill_(getattr(module, "buffer_value", 0)) if values is None else buffer.copy_(values)


@torch.no_grad()
def draw_box(model: nn.Module, name: str, target: Tensor, offset: Shape, *, seed: int) -> None:
    """Fill a tensor with a box of a parameter's initial values; see ``initialise``.

    Args:
        model: the model, which may be on the meta device.
        name: the parameter.
        target: gives the shape of the box, and takes its values; on any device, of any floating dtype.
        offset: first index of the box in every dim of the whole parameter.
        seed: seed of the run.
    """
    prefix, _, own = name.rpartition(".")
    module = model.get_submodule(prefix)
    placement = getattr(module, "placements", {}).get(own)
    shape = placement.shape if placement else tuple(getattr(module, own).shape)
    source = getattr(model, "tied", {}).get(name, name)
    draw = getattr(module, "draws", {}).get(own) or _default_draw(source, shape, model.config)
    generator = _generator(source.removesuffix(getattr(draw, "name_in_layer", "")), seed)
    if isinstance(draw, _Normal) and math.prod(shape) > MAX_DRAWN_WHOLE:
        fill_normal(
            target, shape, offset, deviation=draw.deviation, key=generator.initial_seed(), is_cut=draw.is_cut
        )
        return
    box = tuple(slice(start, start + size) for start, size in zip(offset, target.shape, strict=True))
    target.copy_(draw(shape, generator)[box])


def fill_buffers(model: nn.Module, device: torch.device) -> None:
    """Allocate and initialise buffers on a device, for a model built on the meta device."""
    for module in model.modules():
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, _reset_buffer(module, name, _allocate_like(buffer, device)))


def allocate(model: nn.Module, device: torch.device) -> None:
    """Give a model on the meta device uninitialised memory, as ``to_empty`` does."""
    if has_internal("torch.nn.Module._apply"):
        model._apply(lambda value: _allocate_like(value, device))  # type: ignore[no-untyped-call]
    else:
        model.to_empty(device=device)


def _allocate_like(value: Tensor, device: torch.device) -> Tensor:
    if value.is_contiguous():  # empty_like of a meta tensor is written in Python, and imports sympy
        return torch.empty(value.shape, dtype=value.dtype, device=device)
    return torch.empty_like(value, device=device)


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


def check_finite(weight: Tensor, *, where: str) -> Tensor:
    """Return a stored tensor; raises InputError if it holds NaN or infinity. ``where`` names the tensor."""
    if not (weight.is_floating_point() and weight.numel()):
        return weight
    if weight.numel() == 1 and where.endswith(("_min", "_max")) and not weight.isnan():
        return weight  # the encoders of Gemma 4 store the limits of a clamp, which may be infinite
    values = weight.float() if weight.element_size() == 1 else weight  # float8 has no reductions
    # Unlike a mask from isfinite, these need no memory. The sum is many times faster than the extremes,
    # which decide if it has overflowed; a NaN anywhere becomes both of them.
    if math.isfinite(values.sum()) or all(math.isfinite(extreme) for extreme in torch.aminmax(values)):
        return weight
    raise InputError(
        "a tensor of the model has weights that are not finite",
        where=where,
        got=f"{int(values.isnan().sum()):,} NaN and {int(values.isinf().sum()):,} infinite "
        f"of {values.numel():,} values",
        fix="if the training diverged, use an earlier checkpoint; if a conversion to float16 overflowed, "
        "take the model in bfloat16; else copy or download the file again",
    )


def exact_names(model: nn.Module) -> set[str]:
    """Parameters and buffers that stay in at least float32, whatever the dtype of the model."""
    return {
        f"{prefix}.{name}" if prefix else name
        for prefix, module in model.named_modules()
        for name in getattr(module, "exact", ())
    }


def normal(deviation: float) -> Initialiser:
    """Normal initialiser, truncated at three standard deviations."""
    return _Normal(deviation)


@dataclass(frozen=True)
class _Normal:
    deviation: float
    is_cut: bool = True

    def __call__(self, shape: Shape, generator: torch.Generator) -> Tensor:
        values = torch.empty(shape, dtype=torch.float32, device="cpu")
        if not self.deviation:
            return values.zero_()
        bound = 3 * self.deviation
        # nn.init.trunc_normal_ changed its method after torch 2.11, and with it the weights of a seed.
        # Drawing the whole tensor again in each round gives the values of torch 2.13 with every release.
        values.normal_(std=self.deviation, generator=generator)
        while self.is_cut and (is_outside := values.abs() > bound).any():
            redrawn = torch.empty_like(values).normal_(std=self.deviation, generator=generator)
            values = redrawn.where(is_outside, values)
        return values


def constant(value: float) -> Initialiser:
    """Constant initialiser."""

    def draw(shape: Shape, _: torch.Generator) -> Tensor:
        return torch.full(shape, value, dtype=torch.float32, device="cpu")

    return draw


def _default_draw(name: str, shape: Shape, config: Any) -> Initialiser:
    if len(shape) == 1:
        return constant(0.0 if name.endswith("bias") else 1.0)
    if config.init == "zero_outputs" and not name.endswith("router.weight"):
        if name.endswith((*_WRITE_TO_RESIDUAL, "head.weight")):
            return normal(0.0)
        return normal(1.0 if name.endswith("embed.weight") else _FAN_IN_GAIN / math.sqrt(shape[-1]))
    is_scaled = config.init != "unscaled" and name.endswith(_WRITE_TO_RESIDUAL)
    divisor = 2 * config.num_layers if is_scaled else 1
    if not re.search(OUTSIDE_WIDTH, name):
        divisor *= config.width_factor
    if config.init_std is None:
        return normal(0.02 / math.sqrt(divisor))
    return _Normal(config.init_std / math.sqrt(divisor), is_cut=False)


def _generator(name: str, seed: int) -> torch.Generator:
    digest = hashlib.sha256(f"{seed}:{name}".encode()).digest()
    return torch.Generator("cpu").manual_seed(int.from_bytes(digest[:8], "little") >> 1)
