"""Find the LoRA factors A and B of a matrix among the tensors of a checkpoint, and merge them.

Fine-tuning, the export of adapters and inference share these names::

    matrix                     A                              B
    attention.query.weight     attention.query.lora_a         attention.query.lora_b
    mlp.router.weight          mlp.router.weight.lora_a       mlp.router.weight.lora_b
    mlp.gate  [E, F, H]        mlp.gate.lora_a  [E, r, H]     mlp.gate.lora_b  [E, F, r]
    mlp.up    [E, F, H]        mlp.gate.lora_a                mlp.up.lora_b    [E, F, r]

The gate and up matrices of a routed expert share A, because PEFT has one adapter for both.
"""

from collections.abc import Container

import torch
from torch import Tensor


def find_factor_names(matrix: str, names: Container[str]) -> tuple[str, str] | None:
    """Return the names of a matrix's factors B and A, or None if ``names`` has no adapter for it.

    >>> find_factor_names("layers.0.mlp.up", ["layers.0.mlp.gate.lora_a", "layers.0.mlp.up.lora_b"])
    ('layers.0.mlp.up.lora_b', 'layers.0.mlp.gate.lora_a')
    """
    for module in (matrix, matrix.removesuffix(".weight")):
        if f"{module}.lora_b" in names:
            owner_of_a = f"{matrix.removesuffix('.up')}.gate" if matrix.endswith(".mlp.up") else module
            return f"{module}.lora_b", f"{owner_of_a}.lora_a"
    return None


def add_product(weight: Tensor, factor_b: Tensor, factor_a: Tensor, scale: float = 1.0) -> Tensor:
    """Return W + scale · B A, for one matrix or for a stack of one matrix per expert."""
    add = torch.addmm if weight.ndim == 2 else torch.baddbmm
    return add(weight, factor_b, factor_a, alpha=scale)
