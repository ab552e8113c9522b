"""Models whose layers keep their weights in few bits, see ``kernels.packed_products``."""

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from tokenmill.errors import ConfigError
from tokenmill.kernels.memory import release_freed_memory
from tokenmill.kernels.packed_products import PackedWeight, pack, product
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear


class PackedLinear(nn.Module):
    """A linear layer with a packed weight.

    Args:
        weight: [N, K].
        bias: [N], or None.
        kind: one of ``packed_products.KINDS``.
    """

    def __init__(self, weight: Tensor, bias: Tensor | None, kind: str) -> None:
        super().__init__()
        self.packed: PackedWeight = pack(weight, kind)
        self.bias = bias
        release_freed_memory()  # else what rounding leaves behind adds up to the size of the unpacked model

    def forward(self, inputs: Tensor) -> Tensor:
        """Map [..., K] to [..., N]."""
        outputs = product(inputs, self.packed)
        return outputs if self.bias is None else outputs + self.bias


def linear_layers(module: nn.Module) -> list[tuple[nn.Module, str, ColumnLinear | RowLinear]]:
    """Linear layers within a module, each with the module that has it and its name there."""
    return [
        (parent, name, layer)
        for parent in module.modules()
        for name, layer in parent.named_children()
        if isinstance(layer, ColumnLinear | RowLinear)
    ]


def kept_bytes(model: nn.Module) -> int:
    """Bytes of all weights of a model, packed or not."""
    packed = [module.packed for module in model.modules() if isinstance(module, PackedLinear)]
    parts = [part for each in packed for part in (each.values, each.scales, each.lows)]
    sizes = {part.data_ptr(): part.nbytes for part in (*parts, *model.parameters())}  # tied ones count once
    return sum(sizes.values())


def pack_layers(model: Transformer, kind: str) -> None:
    """Let the linear layers of a model keep packed weights.

    Scores are made with eight bits, as llama.cpp does; the embedding, norms and biases stay as they are.

    Raises:
        ConfigError: a layer of the model cannot be packed.
    """
    _check_packable(model, kind)
    if model.chunk.has_head and not isinstance(model._modules.get("head"), PackedLinear):
        _replace(model, "head", PackedLinear(model.head_weight, None, "int8"))
    for parent, name, layer in linear_layers(model.layers):
        setattr(parent, name, PackedLinear(layer.weight, layer.bias, kind))


def packed_model(config: TransformerConfig, tensors: Iterable[tuple[str, Tensor]], kind: str) -> Transformer:
    """A model as after ``pack_layers``, whose weights are packed one by one and never all held unpacked."""
    with torch.device("meta"):
        model = Transformer(config)
    _check_packable(model, kind)
    others = {}
    for name, value in tensors:
        path, _, leaf = name.rpartition(".")
        layer = model.get_submodule(path)
        if leaf == "weight" and isinstance(layer, ColumnLinear | RowLinear):
            _replace(model, path, PackedLinear(value, layer.bias, "int8" if path == "head" else kind))
        else:
            others[name] = value
    model.load_state_dict(others, assign=True)
    pack_layers(model, kind)  # a tied output layer
    return model


def _replace(model: nn.Module, path: str, layer: nn.Module) -> None:
    parent, _, name = path.rpartition(".")
    setattr(model.get_submodule(parent), name, layer)


def _check_packable(model: Transformer, kind: str) -> None:
    if model.layout.tp.size > 1 or model.config.experts is not None or model.config.mamba is not None:
        raise ConfigError(
            "packed weights of a model with experts, with Mamba-2 or on tensor parallel ranks",
            where="weights",
            expected="a dense model on one rank, or on pipeline ranks",
            got=kind,
            fix="leave out the option weights",
        )
