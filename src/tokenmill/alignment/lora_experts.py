"""LoRA and QLoRA for the matrices of a mixture-of-experts (MoE) layer that are not linear layers.

With ``lora.experts``, ``alignment.weights`` replaces these parameters of ``models.experts`` by modules::

    parameter                          module           in NF4 with QLoRA
    gate, up, down (routed experts)    FrozenExperts    yes
    shared.down                        _FrozenPart      yes
    shared.score                       _FrozenPart      no
    router.weight                      _FrozenRouter    no

Every routed expert has its own adapter, which is sharded with the expert. Its gate and up matrices share the
factor A, as in PEFT, where the two are one parameter.
"""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.alignment.configs import LoraConfig
from tokenmill.alignment.lora import FrozenMatrix
from tokenmill.alignment.lora_targets import EXPERT_MATRICES, is_quantized
from tokenmill.kernels.grouped_mm import grouped_mm
from tokenmill.kernels.jit import apply
from tokenmill.kernels.matmuls.wide import wide_linear
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.experts import Experts, Router
from tokenmill.models.transformer import Transformer


class FrozenExperts(FrozenMatrix):
    """One of the three matrices of every routed expert of this rank: [experts, outputs, inputs]."""

    _sharing: tuple["FrozenExperts", ...] = ()
    """The matrix whose factor A this one uses, if any. In a tuple, it does not become a submodule."""

    def share_a(self, other: "FrozenExperts") -> None:
        """Use the factor A of ``other``. Call this before ``add_adapter``."""
        self._sharing = (other,)

    def _add_a(self, config: LoraConfig, seed: int) -> None:
        if not self._sharing:
            super()._add_a(config, seed)

    @property
    def factor_a(self) -> Tensor:
        """The factor A of the adapter, which may belong to another matrix."""
        return self._sharing[0].lora_a if self._sharing else self.lora_a

    def forward(self, rows: Tensor, ends: Tensor) -> Tensor:
        """Apply each expert's frozen matrix and adapter to its rows, as ``grouped_mm`` does."""
        outputs: Tensor = apply(_FrozenGroupedProduct, rows, ends, self)
        if not self.scale:
            return outputs
        return outputs + _apply_adapters(rows, ends, self.lora_b, self.factor_a, self.scale)


class QuantizedExperts(nn.Module):
    """The current values of ``FrozenExperts`` in NF4, for an inference engine.

    Merging the adapters would take an unquantized copy of all experts. This module holds views instead, which
    stay valid when sharded parameters are freed.
    """

    def __init__(self, experts: FrozenExperts) -> None:
        super().__init__()
        self._dequantize = experts.dequantize
        self._stored = experts.weight.detach()
        self._scale = experts.scale
        self._factors = (experts.lora_b.detach(), experts.factor_a.detach()) if experts.scale else None

    def forward(self, rows: Tensor, ends: Tensor) -> Tensor:
        """Compute the same as ``FrozenExperts``, without gradients."""
        outputs = grouped_mm(rows, self._dequantize(self._stored).contiguous(), ends)
        if self._factors is None:
            return outputs
        return outputs + _apply_adapters(rows, ends, *self._factors, self._scale)


def _apply_adapters(rows: Tensor, ends: Tensor, factor_b: Tensor, factor_a: Tensor, scale: float) -> Tensor:
    """Return scale · x Aᵀ Bᵀ, with the factors of each row's expert."""
    return grouped_mm(grouped_mm(rows, factor_a, ends) * scale, factor_b, ends)


class _FrozenGroupedProduct(torch.autograd.Function):
    """Computes x Wᵀ for each expert. Plain autograd would keep every dequantized W in memory."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, ends: Tensor, experts: FrozenExperts) -> Tensor:
        ctx.experts = experts
        ctx.ends = ends
        return grouped_mm(rows, experts.matrix().contiguous(), ends)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None, None]:
        transposed = ctx.experts.matrix().contiguous().mT
        return grouped_mm(grad_outputs[0].contiguous(), transposed, ctx.ends), None, None


class _FrozenPart(FrozenMatrix):
    """A matrix of the shared expert. The MoE layer sums the outputs of the tensor parallel ranks."""

    def forward(self, inputs: Tensor) -> Tensor:
        return self.multiply(inputs)


class _FrozenRouter(FrozenMatrix):
    """The matrix of a router, whose logits are in at least float32."""

    def forward(self, inputs: Tensor) -> Tensor:
        logits = wide_linear(inputs, self.weight)
        if not self.scale:
            return logits
        return logits + wide_linear(functional.linear(inputs, self.lora_a) * self.scale, self.lora_b)


def list_expert_matrices(model: nn.Module) -> list[str]:
    """Return the names of the matrices that ``lora.experts`` adds to those of ``adaptable_layers``."""
    return [
        f"{prefix}.{name}"
        for prefix, layer in model.named_modules()
        if prefix.startswith("layers.") and isinstance(layer, Experts)
        for name, _ in layer.named_parameters()
        if name in EXPERT_MATRICES
    ]


def freeze_experts(
    model: Transformer, names: Iterable[str], source: Checkpoint, *, nf4: bool, is_deferred: bool
) -> dict[str, FrozenMatrix]:
    """Replace matrices of the model's MoE layers by frozen modules, and return these by name.

    ``names`` are among those of ``list_expert_matrices``. The other arguments are as in ``FrozenMatrix``.
    """
    frozen: dict[str, FrozenMatrix] = {}
    for name in names:
        owner_name, _, attribute = name.rpartition(".")
        owner: Any = model.get_submodule(owner_name)
        placeholder = getattr(owner, attribute)
        kind: type[FrozenMatrix] = FrozenExperts if placeholder.ndim == 3 else _FrozenPart
        if isinstance(owner, Router):
            kind = _FrozenRouter
        module = kind(
            placeholder,
            owner.placements[attribute],
            name,
            source,
            model.layout,
            nf4=nf4 and is_quantized(name),
            is_deferred=is_deferred,
        )
        module.is_row = attribute == "down"
        if isinstance(module, FrozenExperts) and attribute == "up":
            module.share_a(owner.gate)
        replace_parameter(model, name, module)
        frozen[name] = module
    return frozen


def replace_parameter(model: nn.Module, name: str, module: nn.Module) -> None:
    """Put a module in the place of the parameter ``name``."""
    owner_name, _, attribute = name.rpartition(".")
    owner = model.get_submodule(owner_name)
    delattr(owner, attribute)
    owner.add_module(attribute, module)
