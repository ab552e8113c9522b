"""The choice of how examples share the rows of a microbatch, which plans make without torch."""

from typing import Literal

from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.parallel_config import ParallelConfig

__all__: list[str] = []

Packing = Literal["shared", "packed", "rows"]
"""Answers share their prompt; each has a copy of it, all in one row; each has a row of its own."""


def packing_of(model: TransformerConfig, parallel: ParallelConfig) -> tuple[Packing, int]:
    """Packing that a model allows, and the number of which the length of a row is a multiple."""
    unit = (2 * parallel.cp if parallel.cp > 1 else 1) * parallel.tp
    if model.recurrent is not None:  # its state would pass from one text to the next
        return "rows", unit * model.recurrent.min_chunk_len
    return "packed" if parallel.cp > 1 or model.switch_len else "shared", unit
