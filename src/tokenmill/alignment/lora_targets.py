"""Decide by their names which matrices get LoRA adapters, and which of them QLoRA quantizes.

Both a job and its plan use these rules, so this module does not import torch.
"""

from collections.abc import Iterable, Iterator

from tokenmill.models.layers.sizes import ParameterShard

EXPERT_MATRICES = ("router.weight", "gate", "up", "down", "shared.down", "shared.score")
"""The parameters of a mixture-of-experts layer that ``lora.experts`` adds to the linear layers."""


def is_adapted(matrix: str, num_dims: int, layers: tuple[str, ...]) -> bool:
    """Return whether ``LoraConfig.layers`` selects a matrix that can take an adapter.

    ``LoraConfig.experts`` alone decides about the routed experts, whose matrices are stacked in three dims.

    >>> is_adapted("mlp.router.weight", 2, ("query",)), is_adapted("mlp.up", 3, ("query",))
    (False, True)
    """
    return not layers or num_dims == 3 or name_layer(matrix) in layers


def is_quantized(matrix: str) -> bool:
    """Return whether QLoRA stores a matrix of a mixture-of-experts layer in NF4.

    The matrices that score the experts are tiny, and rounding them would change the routing.
    """
    return not matrix.endswith((".router.weight", ".shared.score"))


def name_layer(matrix: str) -> str:
    """Return the name by which ``LoraConfig.layers`` selects a matrix, such as ``query``."""
    return matrix.removesuffix(".weight").rpartition(".")[2]


def select_matrices(pieces: Iterable[ParameterShard], *, has_experts: bool) -> Iterator[ParameterShard]:
    """Yield the parameters of a block that can take an adapter. ``has_experts`` is ``lora.experts``."""
    for piece in pieces:
        is_linear = len(piece.shape) == 2 and piece.name.endswith(".weight") and "router" not in piece.name
        if is_linear or (has_experts and piece.name.removeprefix("mlp.") in EXPERT_MATRICES):
            yield piece


def count_factors(matrices: Iterable[ParameterShard], rank: int) -> int:
    """Count the parameters of the adapters on some matrices."""
    total = 0
    for matrix in matrices:
        *_, num_rows, num_columns = matrix.shape
        # An adapter on a matrix [m, n] has rank · (m + n) parameters. An expert's up uses the A of its gate.
        per_matrix = rank * (num_rows if matrix.name == "mlp.up" else num_rows + num_columns)
        total += per_matrix * (matrix.shape[0] if len(matrix.shape) == 3 else 1)
    return total
