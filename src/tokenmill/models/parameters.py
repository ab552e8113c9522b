"""Sharding, initialisation and dtypes of a model's parameters.

Every rank initialises only its own shard, a rectangular *box* of each parameter. The values do not depend on
how the model is sharded. A module controls this through optional attributes:

    placements      parameter name -> ``Placement`` of this rank's shard; by default it is not sharded
    draws           parameter name -> ``Initialiser``; by default the rules of ``initialise`` apply
    exact           names of the tensors that stay in at least float32
    buffer_values   buffer name -> initial tensor; else the buffer is filled with ``buffer_value``, or zero

A buffer that is named in ``draws`` is afterwards initialised like a parameter.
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

_WRITE_TO_RESIDUAL = (
    ".output.weight",  # of every mixer
    "mlp.down.weight",
    "mlp.down",
    "mlp.shared.down",
)

_FAN_IN_GAIN = 0.6  # with init: zero_outputs, a matrix has the standard deviation 0.6 / √fan_in

Initialiser = Callable[[Shape, torch.Generator], Tensor]
"""A function that returns the initial values of a whole parameter, as float32 on the CPU."""
MAX_DRAWN_WHOLE = 1 << 20
"""Size in elements up to which each rank samples a whole normal matrix, and then keeps its shard.

For larger matrices, each rank samples only its shard with ``fill_normal``.
"""


def replicated_in_region(shape: Shape, layout: Layout) -> Placement:
    """Return the placement of a parameter that is replicated inside a tensor parallel region.

    Each rank gets only the gradient from its own heads or columns, so the gradients are summed over the
    ranks.
    """
    sums = ("tp",) if layout.tp.size > 1 else ()
    return Placement(shape=shape, offset=(0,) * len(shape), sums=sums, is_owner=layout.tp.rank == 0)


def placements(model: nn.Module) -> dict[str, Placement]:
    """Return the placement of this rank's shard within each whole parameter, by parameter name."""
    result = {}
    for prefix, module in model.named_modules():
        declared: Mapping[str, Placement] = getattr(module, "placements", {})
        for name, parameter in module.named_parameters(recurse=False):
            full_name = f"{prefix}.{name}" if prefix else name
            result[full_name] = declared.get(name, Placement.whole(*parameter.shape))
    return result


def initialise(model: nn.Module, *, seed: int) -> None:
    """Initialise this rank's shard of every parameter, and reset the buffers.

    The values depend only on the seed and on each parameter's name and whole shape. They do not depend on the
    ranks, the device, the layers that a rank holds, or the order of construction.

    Matrices are normal with a standard deviation of 0.02, truncated at three standard deviations. Those that
    write to the residual stream are divided by √(2·num_layers) (GPT-2 report, section 2.3). With muP, hidden
    matrices are divided by √k for the width multiplier k (arXiv:2203.03466, table 8). Vectors start at one,
    and biases at zero. ``TransformerConfig.init`` and ``init_std`` select other standard deviations.

    Args:
        model: a model with a ``config``. Its optional attribute ``tied`` names the parameters that start as
            copies of another one.
        seed: the seed of the run.
    """
    for name, placement in placements(model).items():
        draw_box(model, name, model.get_parameter(name), placement.offset, seed=seed)
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            _reset_buffer(module, name, buffer)
    _draw_buffers(model, seed=seed)


def draw_shards(model: nn.Module, find_box: Callable[[str], tuple[Tensor, Placement]], *, seed: int) -> None:
    """Initialise a model whose parameters are sharded.

    ``find_box`` takes a parameter's name, and returns this rank's shard and its placement.
    """
    for name, _ in model.named_parameters():
        box, placement = find_box(name)
        if box.numel():
            draw_box(model, name, box, placement.offset, seed=seed)
    _draw_buffers(model, seed=seed)


def _draw_buffers(model: nn.Module, *, seed: int) -> None:
    """Initialise the buffers that their modules name in ``draws``. Buffers are not sharded."""
    for name, buffer in model.named_buffers():
        prefix, _, buffer_name = name.rpartition(".")
        if buffer_name in getattr(model.get_submodule(prefix), "draws", {}):
            draw_box(model, name, buffer, (0,) * buffer.dim(), seed=seed)


def _reset_buffer(module: nn.Module, name: str, buffer: Tensor) -> Tensor:
    """Set a buffer to its initial values, in place, and return it."""
    values = getattr(module, "buffer_values", {}).get(name)
    return buffer.fill_(getattr(module, "buffer_value", 0)) if values is None else buffer.copy_(values)


@torch.no_grad()
def draw_box(model: nn.Module, name: str, target: Tensor, offset: Shape, *, seed: int) -> None:
    """Fill a tensor with one box (a rectangular slice) of a parameter's initial values.

    The values are described in ``initialise``.

    Args:
        model: the model, which may be on the meta device.
        name: the parameter's name.
        target: the tensor to fill, which has the shape of the box. It may have any device and floating dtype.
        offset: the index at which the box starts, in every dim of the whole parameter.
        seed: the seed of the run.
    """
    prefix, _, local_name = name.rpartition(".")
    module = model.get_submodule(prefix)
    placement = getattr(module, "placements", {}).get(local_name)
    shape = placement.shape if placement else tuple(getattr(module, local_name).shape)
    # A tied parameter is seeded by the name of the parameter that it copies, and so gets the same values.
    seed_name = getattr(model, "tied", {}).get(name, name)
    draw = getattr(module, "draws", {}).get(local_name) or _default_draw(seed_name, shape, model.config)
    generator = _generator(seed_name.removesuffix(getattr(draw, "name_in_layer", "")), seed)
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
    """Allocate uninitialised memory for a model that is on the meta device, as ``to_empty`` does."""
    if has_internal("torch.nn.Module._apply"):
        model._apply(lambda value: _allocate_like(value, device))  # type: ignore[no-untyped-call]
    else:
        model.to_empty(device=device)


def _allocate_like(value: Tensor, device: torch.device) -> Tensor:
    if value.is_contiguous():  # avoid empty_like, which for a meta tensor runs in Python and imports sympy
        return torch.empty(value.shape, dtype=value.dtype, device=device)
    return torch.empty_like(value, device=device)


ModelT = TypeVar("ModelT", bound=nn.Module)


def set_dtype(model: ModelT, dtype: torch.dtype) -> ModelT:
    """Cast a model's floating parameters and buffers to a dtype, in place.

    Those that a module names in ``exact`` stay in at least float32.
    """
    exact_dtype = torch.promote_types(dtype, torch.float32)
    exact_data_by_id = {}
    for module in model.modules():
        for name in getattr(module, "exact", ()):
            tensor = getattr(module, name)
            exact_data_by_id[id(tensor)] = tensor.data.to(exact_dtype)
    for value in (*model.parameters(), *model.buffers()):
        if value.is_floating_point():
            value.data = exact_data_by_id.get(id(value), value.data.to(dtype))
    return model


def check_finite(weight: Tensor, *, where: str) -> Tensor:
    """Return a loaded tensor unchanged, or raise InputError if it holds NaN or infinity.

    ``where`` names the tensor.
    """
    if not (weight.is_floating_point() and weight.numel()):
        return weight
    if weight.numel() == 1 and where.endswith(("_min", "_max")) and not weight.isnan():
        return weight  # the encoders of Gemma 4 store the limits of a clamp, which may be infinite
    values = weight.float() if weight.element_size() == 1 else weight  # float8 has no reductions
    # Unlike a mask from isfinite, these reductions need no extra memory. The sum is many times faster, so the
    # minimum and maximum are computed only in case it has overflowed. A NaN anywhere makes both of them NaN.
    if math.isfinite(values.sum()) or all(math.isfinite(extreme) for extreme in torch.aminmax(values)):
        return weight
    raise InputError(
        "a tensor of the model has weights that are not finite",
        where=where,
        got=f"{int(values.isnan().sum()):,} NaN and {int(values.isinf().sum()):,} infinite "
        f"of {values.numel():,} values",
        fix="if training diverged, use an earlier checkpoint; if a conversion to float16 overflowed, "
        "use the model in bfloat16; otherwise copy or download the file again",
    )


def exact_names(model: nn.Module) -> set[str]:
    """Return the names of the parameters and buffers that always stay in at least float32."""
    return {
        f"{prefix}.{name}" if prefix else name
        for prefix, module in model.named_modules()
        for name in getattr(module, "exact", ())
    }


def normal(deviation: float) -> Initialiser:
    """Return a normal initialiser, truncated at three standard deviations."""
    return _Normal(deviation)


@dataclass(frozen=True)
class _Normal:
    """A normal initialiser. With ``is_cut``, it is truncated at three standard deviations."""

    deviation: float
    is_cut: bool = True

    def __call__(self, shape: Shape, generator: torch.Generator) -> Tensor:
        values = torch.empty(shape, dtype=torch.float32, device="cpu")
        if not self.deviation:
            return values.zero_()
        bound = 3 * self.deviation
        # nn.init.trunc_normal_ changed its method after torch 2.11, and so the weights that a seed gives.
        # Resampling the whole tensor in each round gives the values of torch 2.13 with every version.
        values.normal_(std=self.deviation, generator=generator)
        while self.is_cut:
            is_outside = values.abs() > bound
            if not is_outside.any():
                break
            redrawn = torch.empty_like(values).normal_(std=self.deviation, generator=generator)
            values = redrawn.where(is_outside, values)
        return values


def constant(value: float) -> Initialiser:
    """Return an initialiser that fills a parameter with one value."""

    def draw(shape: Shape, _: torch.Generator) -> Tensor:
        return torch.full(shape, value, dtype=torch.float32, device="cpu")

    return draw


def _default_draw(name: str, shape: Shape, config: Any) -> Initialiser:
    """Return the initialiser of a parameter whose module does not specify one. See ``initialise``."""
    if len(shape) == 1:
        return constant(0.0 if name.endswith("bias") else 1.0)
    if config.init == "zero_outputs" and not name.endswith("router.weight"):
        if name.endswith((*_WRITE_TO_RESIDUAL, "head.weight")):
            return normal(0.0)
        return normal(1.0 if name.endswith("embed.weight") else _FAN_IN_GAIN / math.sqrt(shape[-1]))
    # GPT-2's scaling by depth, and muP's scaling by width, both divide the variance.
    scales_by_depth = config.init != "unscaled" and name.endswith(_WRITE_TO_RESIDUAL)
    variance_divisor = 2 * config.num_layers if scales_by_depth else 1
    if not re.search(OUTSIDE_WIDTH, name):
        variance_divisor *= config.width_factor
    if config.init_std is None:
        return normal(0.02 / math.sqrt(variance_divisor))
    return _Normal(config.init_std / math.sqrt(variance_divisor), is_cut=False)


def _generator(name: str, seed: int) -> torch.Generator:
    """Return a random generator that is seeded from the run's seed and a parameter's name."""
    digest = hashlib.sha256(f"{seed}:{name}".encode()).digest()
    return torch.Generator("cpu").manual_seed(int.from_bytes(digest[:8], "little") >> 1)
