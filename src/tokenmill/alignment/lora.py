"""Linear layers with a frozen matrix and a low-rank change: y = x Wᵀ + (α / r) x Aᵀ Bᵀ.

LoRA: arXiv:2106.09685, section 4.1. QLoRA, in which W is kept in NF4: arXiv:2305.14314, section 3.

Tensor parallel ranks divide B of a column parallel layer and A of a row parallel one. All of them hold the
other factor, whose gradient is partial on each; so adapters add no message to a pass.
"""

import zlib
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.alignment.configs import LoraConfig
from tokenmill.checkpoint import Checkpoint
from tokenmill.kernels.jit import apply
from tokenmill.kernels.memory import release_freed_memory
from tokenmill.kernels.packed_products import BLOCK, pack, unpacked
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear, leave


class FrozenLinear(nn.Module):
    """A linear layer whose matrix does not learn.

    Args:
        layer: the one that it replaces; its matrix is not read.
        name: of that layer in the model.
        source: has the matrix.
        layout: this rank's groups.
        nf4: keep the matrix in four bits.

    Attributes:
        place: position of this rank's piece in the whole matrix.
        placements: parameter name -> its placement.
        scale: α / r; 0: there is no adapter, or it is switched off.
    """

    def __init__(
        self, layer: ColumnLinear | RowLinear, name: str, source: Checkpoint, layout: Layout, *, nf4: bool
    ) -> None:
        super().__init__()
        self._layout, self._is_row, self._dtype = layout, isinstance(layer, RowLinear), layer.weight.dtype
        self._name, self._shape = name, layer.weight.shape
        self.bias, self.placements, self.scale = layer.bias, dict(layer.placements), 0.0
        self.place = self.placements.pop("weight")
        (row, first), end = self.place.offset, self.place.offset[1] + self._shape[1]
        # whole blocks, so that rounding does not depend on how ranks divide the columns
        low, high = (
            (first - first % BLOCK, min(end + -end % BLOCK, self.place.shape[1])) if nf4 else (first, end)
        )
        values = source.read(f"model.{name}.weight", offset=(row, low), shape=(self._shape[0], high - low))
        values = values.to(layout.everyone.device)
        self._stored = pack(values, "nf4") if nf4 else values.to(self._dtype)
        self._columns = slice(first - low, end - low)
        release_freed_memory()

    def add_adapter(self, config: LoraConfig, seed: int) -> None:
        """Add A, uniform within ±1/√inputs as in PEFT, and B, which is zero."""
        (num_rows, num_columns), (row, column) = self.place.shape, self.place.offset
        generator = torch.Generator().manual_seed(zlib.crc32(f"{seed}:{self._name}".encode()))
        drawn = (2 * torch.rand(config.rank, num_columns, generator=generator) - 1) * num_columns**-0.5
        own = drawn[:, column : column + self._shape[1]].contiguous()
        self.lora_a = nn.Parameter(own.to(self._layout.everyone.device, self._dtype))
        self.lora_b = nn.Parameter(self.lora_a.new_zeros(self._shape[0], config.rank))
        self.scale = config.alpha / config.rank
        on_all = Placement(shape=(), offset=(), sums=("tp",), is_owner=self._layout.tp.rank == 0)
        of_a, of_b = (self.place, on_all) if self._is_row else (on_all, self.place)
        self.placements["lora_a"] = replace(of_a, shape=(config.rank, num_columns), offset=(0, column))
        self.placements["lora_b"] = replace(of_b, shape=(num_rows, config.rank), offset=(row, 0))

    def matrix(self) -> Tensor:
        """This rank's piece of W."""
        if isinstance(self._stored, Tensor):
            return self._stored
        return unpacked(self._stored)[:, self._columns].to(self._dtype)

    @torch.no_grad()
    def merged(self) -> Tensor:
        """This rank's piece of W + (α / r) B A."""
        return (
            self.matrix().addmm(self.lora_b, self.lora_a, alpha=self.scale) if self.scale else self.matrix()
        )

    def forward(self, inputs: Tensor) -> Tensor:
        """As the layer that it replaces."""
        outputs: Tensor = apply(_FrozenProduct, inputs, self)
        if self.scale:
            outputs = outputs + functional.linear(
                functional.linear(inputs, self.lora_a) * self.scale, self.lora_b
            )
        if self._is_row:
            outputs = leave(outputs, self._layout)
        return outputs if self.bias is None else outputs + self.bias


class _FrozenProduct(torch.autograd.Function):
    """x Wᵀ; autograd's own product would keep every unpacked W until the backward pass."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, layer: FrozenLinear) -> Tensor:
        ctx.layer = layer
        return functional.linear(inputs, layer.matrix())

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None]:
        return grad_outputs[0] @ ctx.layer.matrix(), None


def adaptable_layers(model: nn.Module) -> dict[str, ColumnLinear | RowLinear]:
    """Name -> linear layer, of those in the blocks; matrices of routed experts are none."""
    return {
        name: layer
        for name, layer in model.named_modules()
        if name.startswith("layers.") and isinstance(layer, ColumnLinear | RowLinear)
    }
