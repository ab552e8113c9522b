"""Dispatch to the Numba kernels that replace torch's operations on a single CPU thread.

RMSNorm, RoPE and SwiGLU ask this module whether the kernels in ``numba_ops`` apply to their tensors. Numba is
imported only when they do.
"""

import functools
import importlib
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import MissingExtraError
from tokenmill.kernels.checking.fast_paths import is_on

MIN_TRAINING_VALUES = 1 << 15
"""Minimum number of activation values for which training uses the Numba kernels.

Smaller activations stay in the cache between torch's operations, and would not justify importing Numba.
"""


def numba_kernels(*tensors: Tensor) -> Any:
    """Return the module ``numba_ops`` if its kernels apply to these tensors, and otherwise None.

    The kernels need Numba, contiguous float32 CPU tensors and a single thread. With several threads, torch's
    operations are used, since they run in parallel. The kernels are used only in inference mode, because they
    round differently from torch. Training must get the same result with and without gradients.
    """
    if torch.compiler.is_compiling() or not torch.is_inference_mode_enabled() or torch.get_num_threads() > 1:
        return None
    if not all(t.is_cpu and t.dtype == torch.float32 and t.is_contiguous() for t in tensors):
        return None
    return _numba_kernels() if is_on("cpu_kernels") else None


def find_training_kernels(activations: Tensor) -> Any:
    """Return ``numba_ops`` if a hand-written backward pass should use it, and otherwise None.

    That needs Numba, a single thread, and float32 CPU activations of at least ``MIN_TRAINING_VALUES`` values.

    A tensor's storage cannot be resized once NumPy has a view of it. So callers pass the kernels a copy of
    any weight, since a weight may be sharded.
    """
    is_cpu_float32 = type(activations) is Tensor and activations.is_cpu and activations.dtype == torch.float32
    if is_cpu_float32 and activations.numel() >= MIN_TRAINING_VALUES and torch.get_num_threads() == 1:
        return _numba_kernels()
    return None


@functools.cache
def _numba_kernels() -> Any:
    try:
        return importlib.import_module("tokenmill.kernels.cpu.numba_ops")
    except MissingExtraError:
        return None


def rows_of(tensor: Tensor, *shape: int) -> Any:
    """Return a NumPy view [T, *shape] of a contiguous tensor. ``shape`` defaults to its last dim."""
    return tensor.detach().view(-1, *(shape or tensor.shape[-1:])).numpy()


def read_rows(tensor: Tensor, *shape: int) -> Any:
    """Return an array like ``rows_of``, for a tensor with any strides inside an autograd function.

    A tensor that is not contiguous is copied.
    """
    return tensor.contiguous().numpy().reshape(-1, *(shape or tensor.shape[-1:]))
