"""LoRA: linear layers with a frozen matrix and a low-rank update, y = x Wᵀ + (α / r) x Aᵀ Bᵀ.

``alignment.weights`` puts these layers into a model when it loads a checkpoint. ``lora_experts`` has the
modules for a mixture of experts.

LoRA: arXiv:2106.09685, section 4.1. QLoRA, in which W is stored in NF4: arXiv:2305.14314, section 3.

With tensor parallelism, B is sharded in a column parallel layer and A in a row parallel layer. The other
factor is replicated, and each rank computes a partial gradient for it. Adapters therefore add no
communication to a forward or backward pass.
"""

import zlib
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.alignment.configs import LoraConfig
from tokenmill.base.jit.memory import release_freed_memory
from tokenmill.kernels.jit import apply
from tokenmill.kernels.packed_products import PackedWeight, pack, unpacked
from tokenmill.kernels.sizes import BLOCK
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.latent_attention import SharedLinear
from tokenmill.models.layers.protocol import load_with_torch
from tokenmill.models.lora_factors import add_product
from tokenmill.models.per_layer import ReplicatedLinear
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import Shape
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear, leave

if TYPE_CHECKING:
    from tokenmill.alignment.dropout import AdapterDropout


LinearLayer = ColumnLinear | RowLinear | SharedLinear | ReplicatedLinear
"""A layer that ``FrozenLinear`` can replace."""
_MAX_READ_VALUES = 2**24
"""The matrices of experts are read and quantized in parts of about this many values."""


class FrozenMatrix(nn.Module):
    """A frozen weight matrix, or a stack of one matrix per expert, to which a LoRA adapter can be added.

    Args:
        placeholder: a tensor with the shape and dtype of this rank's shard. Its values are not read.
        place: the position of this rank's shard in the whole matrix.
        name: the matrix's name in the model, before this module replaces it.
        source: the checkpoint from which the matrix is read.
        layout: this rank's process groups.
        nf4: store the matrix in 4-bit NF4.
        is_deferred: leave ``weight`` on the meta device, for a rank that keeps only some rows of it.

    Attributes:
        weight: this rank's shard of W. With ``nf4`` each row holds bytes: its codes, then its scales.
        matrix_name: the name of W in checkpoints, without ``model.``.
        place: the position of this rank's shard in the whole matrix.
        placements: the placement of each parameter, by name.
        is_nf4: whether W is stored in NF4.
        is_row: whether tensor parallelism shards the inputs of W, and not its outputs.
        scale: α / r, or 0 if there is no adapter or it is switched off.
        dropout: the dropout on the adapter's input, if any.
    """

    def __init__(
        self,
        placeholder: Tensor,
        place: Placement,
        name: str,
        source: Checkpoint,
        layout: Layout,
        *,
        nf4: bool,
        is_deferred: bool,
    ) -> None:
        super().__init__()
        self._layout = layout
        self._dtype = placeholder.dtype
        self._shape = placeholder.shape
        self.matrix_name = name
        self.place = place
        self.placements = {"weight": place}
        self.is_nf4 = nf4
        self.is_row = False
        self.scale = 0.0
        self.dropout: AdapterDropout | None = None
        owned_start = place.offset[-1]
        owned_end = owned_start + self._shape[-1]
        # This rank owns the columns owned_start:owned_end, and reads the columns read_start:read_end.
        read_start = owned_start
        read_end = owned_end
        if nf4:
            # Read whole quantization blocks, so that rounding does not depend on how the columns are sharded.
            read_start = owned_start - owned_start % BLOCK
            read_end = min(owned_end + -owned_end % BLOCK, place.shape[-1])
        self._read_columns = range(read_start, read_end)
        self._columns = slice(owned_start - read_start, owned_end - read_start)
        self._num_blocks = -(-(read_end - read_start) // BLOCK)
        stored = torch.empty(self._shape, dtype=self._dtype, device="meta")
        if nf4:
            # A block takes half a byte for each value, plus one float32 scale.
            width = self._num_blocks * (BLOCK // 2 + torch.float32.itemsize)
            stored = stored.new_empty(*self._shape[:-1], width, dtype=torch.uint8)
            self.placements["weight"] = replace(
                place, shape=(*place.shape[:-1], width), offset=(*place.offset[:-1], 0)
            )
        if not is_deferred:
            stored = self.read_box(source, self.placements["weight"].offset, tuple(stored.shape))
        self.weight = nn.Parameter(stored, requires_grad=False)
        release_freed_memory()

    def read_box(self, source: Checkpoint, offset: Shape, shape: Shape) -> Tensor:
        """Read a rectangular part of ``weight`` from the checkpoint onto this rank's device.

        ``offset`` uses the same coordinates as ``placements["weight"]``.
        """
        device = self._layout.everyone.device
        if not self.is_nf4:
            return source.read(f"model.{self.matrix_name}", offset=offset, shape=shape).to(
                device, self._dtype
            )
        if len(shape) == 2:
            return self._read_nf4(source, offset, shape)
        # Quantize a few experts at a time, so that the device never holds the whole stack unquantized.
        stack = torch.empty(shape, dtype=torch.uint8, device=device)
        num_at_once = max(1, _MAX_READ_VALUES // (shape[1] * len(self._read_columns)))
        for first in range(0, shape[0], num_at_once):
            part = stack[first : first + num_at_once]
            part.copy_(self._read_nf4(source, (offset[0] + first, *offset[1:]), tuple(part.shape)))
            source.limit_mapped_memory()
        return stack

    def _read_nf4(self, source: Checkpoint, offset: Shape, shape: Shape) -> Tensor:
        """Read and quantize whole rows of this rank's shard, and return the requested bytes of each row."""
        columns = self._read_columns
        values = source.read(
            f"model.{self.matrix_name}",
            offset=(*offset[:-1], columns.start),
            shape=(*shape[:-1], len(columns)),
        )
        packed = pack(values.to(self._layout.everyone.device).flatten(0, -2), "nf4")
        rows = torch.cat([packed.values, packed.scales.view(torch.uint8)], dim=1)
        return rows[:, offset[-1] : offset[-1] + shape[-1]].view(shape)

    def add_adapter(self, config: LoraConfig, seed: int) -> None:
        """Add A, uniform within ±1/√inputs as in PEFT, and B, which is zero."""
        self._add_a(config, seed)
        self._add_b(config)

    def _add_a(self, config: LoraConfig, seed: int) -> None:
        """Add the factor A [..., rank, inputs] and its dropout."""
        *num_experts, _, num_columns = self.place.shape
        *first_expert, _, column = self.place.offset
        whole_shape = (*num_experts, config.rank, num_columns)
        # Every rank samples the whole of A from the same seed, so sharding does not change its values.
        layer_name = self.matrix_name.removesuffix(".weight")
        generator = torch.Generator().manual_seed(zlib.crc32(f"{seed}:{layer_name}".encode()))
        full_a = (2 * torch.rand(whole_shape, generator=generator) - 1) * num_columns**-0.5
        local_columns = slice(column, column + self._shape[-1])
        local_a = full_a[..., local_columns]
        if first_expert:
            local_a = local_a.narrow(0, first_expert[0], self._shape[0])
        local_a = local_a.clone(memory_format=torch.contiguous_format)
        self.lora_a = nn.Parameter(local_a.to(self._layout.everyone.device, self._dtype))
        placement = self.place if self.is_row else self._place_replicated()
        self.placements["lora_a"] = replace(placement, shape=whole_shape, offset=(*first_expert, 0, column))
        if config.dropout:
            from tokenmill.alignment.dropout import AdapterDropout  # deferred: dropout is rarely used

            seeds = torch.randint(2**32, (num_columns,), generator=generator)[local_columns]
            self.dropout = AdapterDropout(config.dropout, seeds.to(self.lora_a.device))

    def _add_b(self, config: LoraConfig) -> None:
        """Add the factor B [..., outputs, rank], and switch the adapter on."""
        device = self._layout.everyone.device
        self.lora_b = nn.Parameter(
            torch.zeros(*self._shape[:-1], config.rank, dtype=self._dtype, device=device)
        )
        placement = self._place_replicated() if self.is_row else self.place
        self.placements["lora_b"] = replace(
            placement, shape=(*self.place.shape[:-1], config.rank), offset=(*self.place.offset[:-1], 0)
        )
        self.scale = config.alpha / config.rank

    def _place_replicated(self) -> Placement:
        """Return the reductions and the owner of the factor that every tensor parallel rank has."""
        return replace(self.place, sums=("tp",), is_owner=self._layout.tp.rank == 0)

    @property
    def factor_a(self) -> Tensor:
        """The factor A of the adapter, which may belong to another matrix."""
        return self.lora_a

    def matrix(self) -> Tensor:
        """Return this rank's shard of W, dequantized if it is stored in NF4."""
        return self.dequantize(self.weight.detach())

    def dequantize(self, stored: Tensor) -> Tensor:
        """Return this rank's shard of W, given the values of ``weight``."""
        if not self.is_nf4:
            return stored
        code_bytes = self._num_blocks * BLOCK // 2
        rows = stored.flatten(0, -2)
        codes = rows[:, :code_bytes].contiguous()
        scales = rows[:, code_bytes:].contiguous().view(torch.float32)
        packed = PackedWeight("nf4", codes, scales, scales[:, :0], len(self._read_columns))
        return unpacked(packed, dtype=self._dtype)[:, self._columns].view(self._shape)

    @torch.no_grad()
    def merged(self) -> Tensor:
        """Return this rank's shard of W + (α / r) B A."""
        if not self.scale:
            return self.matrix()
        return add_product(self.matrix(), self.lora_b, self.factor_a, self.scale)

    @torch.no_grad()
    def change(self) -> Tensor:
        """Return this rank's shard of (α / r) B A, on the CPU and in at least float32.

        Added in bfloat16, a change of less than 1 / 512 of a weight would be rounded away.
        """
        dtype = torch.promote_types(self._dtype, torch.float32)
        return (self.scale * self.lora_b.to("cpu", dtype)) @ self.factor_a.to("cpu", dtype)

    def multiply(self, inputs: Tensor) -> Tensor:
        """Apply this rank's shards of a single frozen matrix and of its adapter."""
        outputs: Tensor = apply(_FrozenProduct, inputs, self)
        if not self.scale:
            return outputs
        linear = self.dropout.linear if self.dropout else functional.linear
        return outputs + functional.linear(linear(inputs, self.lora_a) * self.scale, self.lora_b)


class FrozenLinear(FrozenMatrix):
    """A linear layer with a frozen weight matrix.

    ``layer`` is the layer that this one replaces, and ``name`` is its name in the model. The other arguments
    are as in ``FrozenMatrix``.
    """

    def __init__(
        self,
        layer: LinearLayer,
        name: str,
        source: Checkpoint,
        layout: Layout,
        *,
        nf4: bool,
        is_deferred: bool = False,
    ) -> None:
        place = layer.placements["weight"]
        super().__init__(
            layer.weight, place, f"{name}.weight", source, layout, nf4=nf4, is_deferred=is_deferred
        )
        self.is_row = isinstance(layer, RowLinear)
        self._is_sharded = isinstance(layer, ColumnLinear | RowLinear)
        self.bias = layer.bias if isinstance(layer, ColumnLinear | RowLinear) else None
        self.placements = {**layer.placements, **self.placements}

    def _place_replicated(self) -> Placement:
        # If every rank has the whole matrix, both factors need the reductions that the matrix would need.
        return super()._place_replicated() if self._is_sharded else self.place

    def forward(self, inputs: Tensor) -> Tensor:
        """Apply the frozen matrix, the adapter and the bias."""
        outputs = self.multiply(inputs)
        if self.is_row:
            outputs = leave(outputs, self._layout)
        return outputs if self.bias is None else outputs + self.bias


class _FrozenProduct(torch.autograd.Function):
    """Computes x Wᵀ. Plain autograd would keep every dequantized W in memory until the backward pass."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, layer: FrozenMatrix) -> Tensor:
        ctx.layer = layer
        return functional.linear(inputs, layer.matrix())

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None]:
        return grad_outputs[0] @ ctx.layer.matrix(), None


def with_default_layers(lora: LoraConfig, sizes: TransformerConfig) -> LoraConfig:
    """Fill in the default LoRA layers of a model with recurrent mixers, unless ``lora`` names layers."""
    mixer = sizes.recurrent
    if lora.layers or lora.target_modules or mixer is None:
        return lora
    return replace(lora, layers=mixer.lora_layers)


def replicated_layers(model: nn.Module) -> dict[str, LinearLayer]:
    """Return the linear layers that every tensor parallel rank has whole, by name.

    They get adapters only by ``lora.target_modules``, and QLoRA does not quantize them.
    """
    return {
        name: layer
        for name, layer in model.named_modules()
        if name.startswith(("layers.", "embed.")) and isinstance(layer, SharedLinear | ReplicatedLinear)
    }


def adaptable_layers(model: nn.Module) -> dict[str, LinearLayer]:
    """Return the linear layers of the model's blocks that can take an adapter, by name.

    The matrices of routers and routed experts are not layers; ``lora_experts`` handles them.
    """
    layers: dict[str, LinearLayer] = {
        name: layer
        for name, layer in model.named_modules()
        if name.startswith("layers.") and isinstance(layer, ColumnLinear | RowLinear)
    }
    if not isinstance(model, Transformer) or not model.config.is_whole:
        return layers
    trial = load_with_torch("whole.trial")
    patterns = trial.find_adaptable(model.config)
    return {name: layer for name, layer in layers.items() if trial.name_pattern(f"{name}.weight") in patterns}
