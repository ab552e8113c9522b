"""Weight-only quantisation at run time, see ``kernels.packed_products``."""

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from tokenmill.errors import ConfigError
from tokenmill.kernels.memory import release_freed_memory
from tokenmill.kernels.packed_products import PackedWeight, pack, product
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear


class QuantisedLinear(nn.Module):
    """Linear layer with a weight [N, K] quantised to ``kind``, one of ``packed_products.KINDS``."""

    def __init__(self, weight: Tensor, bias: Tensor | None, kind: str) -> None:
        super().__init__()
        self.packed: PackedWeight = pack(weight, kind)
        self.bias = bias
        release_freed_memory()  # else freed temporaries add up to the size of the unquantised model

    def forward(self, inputs: Tensor) -> Tensor:
        """Map [..., K] to [..., N]."""
        outputs = product(inputs, self.packed)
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
    _check_packable(model, kind)
    if model.chunk.has_head and not isinstance(model._modules.get("head"), QuantisedLinear):
        _replace(model, "head", QuantisedLinear(model.head_weight, None, "int8"))
    for parent, name, layer in linear_layers(model.layers):
        setattr(parent, name, QuantisedLinear(layer.weight, layer.bias, kind))


def quantised_model(
    config: TransformerConfig, tensors: Iterable[tuple[str, Tensor]], kind: str
) -> Transformer:
    """Model as after ``quantise_layers``, quantised while loading so that it is never held unquantised."""
    with torch.device("meta"):
        model = Transformer(config)
    _check_packable(model, kind)
    others = {}
    for name, value in tensors:
        path, _, leaf = name.rpartition(".")
        layer = model.get_submodule(path)
        if leaf == "weight" and isinstance(layer, ColumnLinear | RowLinear):
            _replace(model, path, QuantisedLinear(value, layer.bias, "int8" if path == "head" else kind))
        else:
            others[name] = value
    model.load_state_dict(others, assign=True)
    quantise_layers(model, kind)  # a tied output layer
    return model


def _replace(model: nn.Module, path: str, layer: nn.Module) -> None:
    parent, _, name = path.rpartition(".")
    setattr(model.get_submodule(parent), name, layer)


def _check_packable(model: Transformer, kind: str) -> None:
    if model.layout.tp.size > 1 or model.config.experts is not None or model.config.mamba is not None:
        raise ConfigError(
            "quantised weights of a model with experts, with Mamba-2 or on tensor parallel ranks",
            where="weights",
            expected="a dense model on one rank, or on pipeline ranks",
            got=kind,
            fix="leave out the option weights",
        )
