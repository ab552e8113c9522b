"""Copy ids, indices and options to a device without blocking the host.

The engine and the decoding loop use these functions for their small inputs at every step, where a blocking
copy would make the host wait for the GPU.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor


def upload(
    parts: Sequence[Sequence[int] | npt.NDArray[np.int64]], device: torch.device
) -> tuple[Tensor, ...]:
    """Copy lists of integers to a device as int64 tensors, in a single non-blocking transfer.

    >>> upload([[1, 2], [], range(3)], torch.device("cpu"))[2]
    tensor([0, 1, 2])
    """
    flat = upload_array(np.concatenate([np.asarray(part, np.int64) for part in parts]), device)
    return tuple(torch.split(flat, [len(part) for part in parts]))


def upload_array(array: npt.NDArray[Any], device: torch.device) -> Tensor:
    """Copy an array to a device without blocking the host.

    ``torch.tensor`` would synchronize the stream instead.
    """
    return staged(array, device).to(device, non_blocking=True)


def staged(array: npt.NDArray[Any], device: torch.device) -> Tensor:
    """Return an array as a host tensor for a non-blocking copy, in pinned memory for a GPU.

    torch keeps the pinned memory alive until the copy is done.
    """
    tensor = torch.from_numpy(array)
    return tensor.pin_memory() if device.type == "cuda" else tensor
