"""Weight-only quantisation at run time, see ``kernels.packed_products``."""

from torch import Tensor, nn
from torch.nn import functional

from tokenmill.errors import ConfigError
from tokenmill.kernels.cpu.memory import release_freed_memory
from tokenmill.kernels.packed_products import PackedWeight, pack, product
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear, leave


class QuantisedLinear(nn.Module):
    """Linear layer with a weight [N, K] quantised to ``kind``, one of ``packed_products.KINDS``.

    Args:
        summed: of a row parallel layer, the layout over whose tensor parallel ranks outputs are summed.
        margins: columns before and after this rank's own, which only complete its first and last block.
    """

    def __init__(
        self,
        weight: Tensor,
        bias: Tensor | None,
        kind: str,
        *,
        summed: Layout | None = None,
        margins: tuple[int, int] = (0, 0),
    ) -> None:
        super().__init__()
        self.packed: PackedWeight = pack(weight, kind)
        self.bias, self._margins = bias, margins
        self._summed = summed if summed is not None and summed.tp.size > 1 else None
        release_freed_memory()  # else freed temporaries add up to the size of the unquantised model

    def forward(self, inputs: Tensor) -> Tensor:
        """Map [..., K] to [..., N]."""
        if any(self._margins):
            inputs = functional.pad(inputs, self._margins)
        outputs = product(inputs, self.packed)
        if self._summed is not None:
            outputs = leave(outputs, self._summed)
        return outputs if self.bias is None else outputs + self.bias


def linear_layers(module: nn.Module) -> list[tuple[nn.Module, str, ColumnLinear | RowLinear]]:
    """Parent, attribute name and module of each linear layer within a module."""
    return [
        (parent, name, layer)
        for parent in module.modules()
        for name, layer in parent.named_children()
        if isinstance(layer, ColumnLinear | RowLinear)
    ]


def kept_bytes(model: nn.Module) -> int:
    """Bytes of all weights of a model, quantised or not."""
    packed = [module.packed for module in model.modules() if isinstance(module, QuantisedLinear)]
    parts = [part for each in packed for part in (each.values, each.scales, each.lows)]
    sizes = {part.data_ptr(): part.nbytes for part in (*parts, *model.parameters())}  # tied ones count once
    return sum(sizes.values())


def quantise_layers(model: Transformer, kind: str) -> None:
    """Quantise a model's linear layers in place.

    The output layer gets eight bits, as in llama.cpp; embedding, norms and biases are unchanged.

    Raises:
        ConfigError: the model cannot be quantised.
    """
    check_quantisable(model.config, kind)
    if model.chunk.has_head and not isinstance(model._modules.get("head"), QuantisedLinear):
        head = QuantisedLinear(model.head_weight, None, "int8")
        setattr(model, "head", head)  # noqa: B010 - it is declared as a ColumnLinear
    for parent, name, layer in linear_layers(model.layers):
        summed = model.layout if isinstance(layer, RowLinear) else None
        setattr(parent, name, QuantisedLinear(layer.weight, layer.bias, kind, summed=summed))


def check_quantisable(config: TransformerConfig, kind: str) -> None:
    """Raise ConfigError for a model whose weights cannot be quantised to ``kind``."""
    if config.experts is not None or config.mamba is not None:
        raise ConfigError(
            "quantised weights of a model with experts or with Mamba-2",
            where="weights",
            expected="a dense model",
            got=kind,
            fix="leave out the option weights",
        )
