"""Copies of token ids and indices from the host to a device."""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

__all__ = ["upload"]


def upload(
    parts: Sequence[Sequence[int] | npt.NDArray[np.int64]], device: torch.device
) -> tuple[Tensor, ...]:
    """Lists of integers as int64 tensors on a device, by one copy for which the host does not wait.

    >>> upload([[1, 2], [], range(3)], torch.device("cpu"))[2]
    tensor([0, 1, 2])
    """
    flat = torch.from_numpy(np.concatenate([np.asarray(part, np.int64) for part in parts]))
    if device.type == "cuda":  # from pageable memory the copy would wait for all earlier kernels
        flat = flat.pin_memory()
    return tuple(torch.split(flat.to(device, non_blocking=True), [len(part) for part in parts]))
