"""Layers with weight-only quantization, which replace a model's layers when it is loaded.

The engine option ``weights`` selects the format. ``kernels.packed_products`` defines the formats and has the
matmul kernels.
"""

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.base.jit.memory import release_freed_memory
from tokenmill.kernels.cpu.panel_products import (
    INT6,
    as_packed,
    as_panels,
    has_panel_kernels,
    panel_product,
    round_to_int6,
)
from tokenmill.kernels.cpu.panels import PanelWeight
from tokenmill.kernels.packed_products import PackedWeight, pack, product
from tokenmill.models.config_checks import check_quantisable
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear, leave


class QuantisedLinear(nn.Module):
    """A linear layer whose weight [N, K] is quantized to ``kind``: int6 or one of ``KINDS``.

    Args:
        weight: the weight. One that is already quantized is kept as it is.
        summed: for a row parallel layer, the layout over whose tensor parallel ranks outputs are summed.
        margins: numbers of extra columns before and after this rank's own columns. They only complete the
            first and last quantization block, and get zero inputs.

    Attributes:
        stored: the weight, in the layout of its device's kernels.
    """

    def __init__(
        self,
        weight: Tensor | PanelWeight,
        bias: Tensor | None,
        kind: str,
        *,
        summed: Layout | None = None,
        margins: tuple[int, int] = (0, 0),
    ) -> None:
        super().__init__()
        if kind == INT6 and isinstance(weight, Tensor):
            weight = round_to_int6(weight)
        self.stored: PackedWeight | PanelWeight = pack(weight, kind) if isinstance(weight, Tensor) else weight
        if isinstance(self.stored, PackedWeight) and self.stored.values.is_cpu and has_panel_kernels():
            self.stored = as_panels(self.stored)
        self._parts = _tensors_of(self.stored)
        self.bias = bias
        self._margins = margins
        self._summed = summed if summed is not None and summed.tp.size > 1 else None
        if isinstance(weight, Tensor):
            release_freed_memory()  # otherwise freed temporaries add up to the size of the unquantized model

    @property
    def packed(self) -> PackedWeight:
        """The quantized weight in row-major layout. If it is stored as CPU panels, this is a copy."""
        return as_packed(self.stored) if isinstance(self.stored, PanelWeight) else self.stored

    def forward(self, inputs: Tensor) -> Tensor:
        """Map [..., K] to [..., N]."""
        if any(self._margins):
            inputs = functional.pad(inputs, self._margins)
        if isinstance(self.stored, PanelWeight):
            outputs = panel_product(inputs, self._parts[0], self.stored.format, self.stored.num_rows)
        else:
            outputs = product(inputs, self.stored)
        if self._summed is not None:
            outputs = leave(outputs, self._summed)
        return outputs if self.bias is None else outputs + self.bias


class QuantisedEmbedding(nn.Module):
    """A quantized embedding on a CPU, which dequantizes the rows that it looks up to float32."""

    def __init__(self, stored: PanelWeight) -> None:
        super().__init__()
        self.stored = stored

    def forward(self, ids: Tensor) -> Tensor:
        """Map [...] to [..., H]."""
        return torch.from_numpy(self.stored.rows(ids.numpy().ravel()).values()).view(*ids.shape, -1)


def _tensors_of(stored: PackedWeight | PanelWeight) -> tuple[Tensor, ...]:
    if isinstance(stored, PanelWeight):
        return (torch.from_numpy(stored.data.view(np.uint8)),)
    return stored.values, stored.scales, stored.lows


def linear_layers(module: nn.Module) -> list[tuple[nn.Module, str, ColumnLinear | RowLinear]]:
    """Return the parent, the attribute name and the module of each linear layer within a module."""
    return [
        (parent, name, layer)
        for parent in module.modules()
        for name, layer in parent.named_children()
        if isinstance(layer, ColumnLinear | RowLinear)
    ]


def kept_bytes(model: nn.Module) -> int:
    """Return the bytes of all weights of a model, quantized or not."""
    quantised = [
        layer for layer in model.modules() if isinstance(layer, QuantisedLinear | QuantisedEmbedding)
    ]
    parts = [part for layer in quantised for part in _tensors_of(layer.stored)]
    sizes = {part.data_ptr(): part.nbytes for part in (*parts, *model.parameters())}  # tied ones count once
    return sum(sizes.values())


def head_kind(kind: str) -> str:
    """Return the format of the output layer in a model that is quantized to ``kind``.

    As in llama.cpp, four bits are too few for that layer.
    """
    return kind if kind == INT6 else "int8"


def quantise_layers(model: Transformer, kind: str) -> None:
    """Quantise a model's linear layers in place.

    The output layer gets ``head_kind``; embedding, norms and biases are unchanged.

    Raises:
        ConfigError: the model cannot be quantised.
    """
    check_quantisable(model.config, kind)
    is_head_quantised = isinstance(dict(model.named_children()).get("head"), QuantisedLinear)
    if model.chunk.has_head and not is_head_quantised:
        head = QuantisedLinear(model.head_weight, None, head_kind(kind))
        setattr(model, "head", head)  # noqa: B010 - it is declared as a ColumnLinear
    for parent, name, layer in linear_layers(model.layers):
        summed = model.layout if isinstance(layer, RowLinear) else None
        setattr(parent, name, QuantisedLinear(layer.weight, layer.bias, kind, summed=summed))
