"""Master weights in checkpoints: the float32 values of which a model in bfloat16 is a rounded copy."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

    from tokenmill.checkpoint.tensor_files import Checkpoint, Shape
    from tokenmill.training.checkpointing.saving import LocalTensor

__all__ = ["MASTER_PREFIX", "exact_name", "load_masters", "read_exact"]

MASTER_PREFIX = "optimizer.master."


def exact_name(opened: "Checkpoint", name: str) -> str:
    """Return the name of the master weights of the tensor ``model.…``, or its own name if it has none."""
    master = MASTER_PREFIX + name.removeprefix("model.")
    return master if master in opened.names else name


def read_exact(source: "Checkpoint", name: str, offset: "Shape", shape: "Shape") -> "Tensor":
    """Read a box of the tensor ``model.…`` from its master weights, if it has any."""
    values = source.read(exact_name(source, name), offset=offset, shape=shape)
    source.close()  # or the mapped pages would double the resident memory
    return values


def load_masters(source: "Checkpoint", held: Sequence["LocalTensor"]) -> None:
    """Give the master weights the bits of the source that were rounded away when the model was loaded."""
    known = set(source.names)
    for item in held:
        name = item.name.replace(MASTER_PREFIX, "model.", 1)
        is_stored_master = item.name.startswith(MASTER_PREFIX) and name in known
        if is_stored_master and item.values.numel() and source.shape(name) == item.placement.shape:
            item.values.copy_(read_exact(source, name, item.placement.offset, tuple(item.values.shape)))
