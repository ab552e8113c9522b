"""Matmuls with quantized weights by the kernels of ``numba_packed``.

Deprecated: use ``tokenmill.kernels.packed_products.product``.
"""

import functools
import importlib
import os
from typing import Any

import numpy as np
import torch
from torch import Tensor

from tokenmill.kernels.packed_products import PackedWeight
from tokenmill.kernels.sizes import BLOCK


def multiply(inputs: Tensor, packed: PackedWeight, outputs: Tensor) -> None:
    """Multiply a few inputs by a quantized weight, into existing outputs.

    Args:
        inputs: [..., K] float32, contiguous.
        packed: the quantized weight, [N, K]. Its attribute ``arrays`` must be set.
        outputs: [..., N] float32, contiguous.
    """
    num_rows = packed.values.shape[0]
    rows = inputs.numpy().reshape(-1, packed.num_columns)
    multiply_rows(packed.arrays, rows, outputs.numpy().reshape(-1, num_rows))


def multiply_rows(arrays: Any, inputs: Any, outputs: Any) -> None:
    """Multiply float32 inputs [T, K] by ``PackedWeight.arrays``, into outputs [T, N]."""
    num_helpers = torch.get_num_threads() - 1
    # Use the helper threads if they can take the matmul. Otherwise compute all rows in this thread.
    if num_helpers == 0 or not _helpers(num_helpers).multiply(arrays, inputs, outputs):
        num_rows, num_blocks = arrays.scales.shape
        pair = np.empty((2, num_blocks * BLOCK), np.float32)
        importlib.import_module("tokenmill.compat.numba_packed").multiply(
            arrays, inputs, outputs, pair, 0, num_rows
        )


@functools.cache
def _helpers(number: int) -> Any:
    """Return the helper threads for matmuls. A forked process loses them, and starts its own."""
    os.register_at_fork(after_in_child=_helpers.cache_clear)
    return importlib.import_module("tokenmill.compat.shared_products").Helpers(number)
