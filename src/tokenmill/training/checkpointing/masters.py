"""Read the master weights in a checkpoint: the float32 values behind a bfloat16 model.

Mixed precision training saves them with the optimizer state. Exports, merges and runs that start from a
checkpoint prefer them to the model's rounded weights.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

    from tokenmill.models.checkpoint.tensor_files import Checkpoint, Shape
    from tokenmill.training.checkpointing.saving import LocalTensor


MASTER_PREFIX = "optimizer.master."


def exact_name(opened: "Checkpoint", name: str) -> str:
    """Return the name of the master weights for the tensor ``model.…``, or ``name`` if there are none."""
    master = MASTER_PREFIX + name.removeprefix("model.")
    return master if master in opened.names else name


def read_exact(source: "Checkpoint", name: str, offset: "Shape", shape: "Shape") -> "Tensor":
    """Read a slice of the tensor ``model.…``, from its master weights if the checkpoint has them."""
    values = source.read(exact_name(source, name), offset=offset, shape=shape)
    source.close()  # otherwise the mapped pages would double the resident memory
    return values


def load_masters(source: "Checkpoint", held: Sequence["LocalTensor"]) -> None:
    """Fill the master weights in ``held`` from a checkpoint, at the checkpoint's full precision.

    This restores the bits that were rounded away when the weights were loaded into the model.
    """
    stored_names = set(source.names)
    for tensor in held:
        name = tensor.name.replace(MASTER_PREFIX, "model.", 1)
        is_stored_master = tensor.name.startswith(MASTER_PREFIX) and name in stored_names
        if is_stored_master and tensor.values.numel() and source.shape(name) == tensor.placement.shape:
            tensor.values.copy_(read_exact(source, name, tensor.placement.offset, tuple(tensor.values.shape)))
