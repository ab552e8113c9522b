"""Copies of ids, indices and options to a device, for which the host does not wait."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

__all__ = ["staged", "upload", "upload_array"]


def upload(
    parts: Sequence[Sequence[int] | npt.NDArray[np.int64]], device: torch.device
) -> tuple[Tensor, ...]:
    """Lists of integers as int64 tensors on a device, by one copy for which the host does not wait.

    >>> upload([[1, 2], [], range(3)], torch.device("cpu"))[2]
    tensor([0, 1, 2])
    """
    flat = upload_array(np.concatenate([np.asarray(part, np.int64) for part in parts]), device)
    return tuple(torch.split(flat, [len(part) for part in parts]))


def upload_array(array: npt.NDArray[Any], device: torch.device) -> Tensor:
    """An array on a device; ``torch.tensor`` would synchronise the stream."""
    return staged(array, device).to(device, non_blocking=True)


def staged(array: npt.NDArray[Any], device: torch.device) -> Tensor:
    """Host tensor for a non-blocking copy to a device; torch keeps pinned memory until its copy is done."""
    tensor = torch.from_numpy(array)
    return tensor.pin_memory() if device.type == "cuda" else tensor
