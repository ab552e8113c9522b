"""Master weights in checkpoints: the float32 values of which a model in bfloat16 is a rounded copy."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tokenmill.checkpoint import Checkpoint

__all__ = ["MASTER_PREFIX", "exact_name"]

MASTER_PREFIX = "optimizer.master."


def exact_name(opened: "Checkpoint", name: str) -> str:
    """Return the name of the master weights of the tensor ``model.…``, or its own name if it has none."""
    master = MASTER_PREFIX + name.removeprefix("model.")
    return master if master in opened.names else name
