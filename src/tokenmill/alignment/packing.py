"""Choose how examples are packed into the rows of a microbatch.

This is separate from ``microbatches`` so that memory planning can use it without importing torch.
"""

from typing import Literal

from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.parallel_config import ParallelConfig

Packing = Literal["shared", "packed", "rows"]
"""The layout of answers in a microbatch.

shared: all are in one row, and the answers of an example share its prompt. packed: all are in one row, each
with a copy of its prompt. rows: each answer has its own row.
"""


def packing_of(model: TransformerConfig, parallel: ParallelConfig) -> tuple[Packing, int]:
    """Return the packing that a model allows, and the number that row lengths must be a multiple of."""
    unit = (2 * parallel.cp if parallel.cp > 1 else 1) * parallel.tp
    if model.recurrent is not None:  # the recurrent state would leak from one text into the next
        return "rows", unit * model.recurrent.min_chunk_len
    if parallel.cp > 1 or model.switch_len:
        return "packed", unit
    return "shared", unit
