"""Dispatch to the Numba kernels that replace torch's operations on a single CPU thread."""

import functools
import importlib
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import MissingExtraError
from tokenmill.kernels.checking.fast_paths import is_on

__all__ = ["numba_kernels", "rows_of"]

MIN_TRAINING_VALUES = 1 << 15
"""Smaller activations stay in the cache between torch's operations, and would not repay Numba's import."""


def numba_kernels(*tensors: Tensor) -> Any:
    """The Numba kernels, if they apply: on one CPU thread, in float32.

    Several threads share torch's operations instead. Only in inference mode, for these kernels round in their
    own way: what a training computes once without and once with gradients must stay equal.

    Returns:
        The module ``numba_ops``, or None, also where Numba is not installed.
    """
    if torch.compiler.is_compiling() or not torch.is_inference_mode_enabled() or torch.get_num_threads() > 1:
        return None
    if not all(t.is_cpu and t.dtype == torch.float32 and t.is_contiguous() for t in tensors):
        return None
    return _numba_kernels() if is_on("cpu_kernels") else None


def find_training_kernels(activations: Tensor) -> Any:
    """Return ``numba_ops`` if a function with a manual backward pass should use it, else None.

    Memory that NumPy has seen can no longer be resized, so a weight, which may be sharded, goes in as a copy.
    """
    has_floats = type(activations) is Tensor and activations.is_cpu and activations.dtype == torch.float32
    if has_floats and activations.numel() >= MIN_TRAINING_VALUES and torch.get_num_threads() == 1:
        return _numba_kernels()
    return None


@functools.cache
def _numba_kernels() -> Any:
    try:
        return importlib.import_module("tokenmill.kernels.cpu.numba_ops")
    except MissingExtraError:
        return None


def rows_of(tensor: Tensor, *shape: int) -> Any:
    """A contiguous tensor as an array [T, …] in the same memory; last dimensions as given, or one."""
    return tensor.detach().view(-1, *(shape or tensor.shape[-1:])).numpy()


def read_rows(tensor: Tensor, *shape: int) -> Any:
    """Return ``rows_of`` for a tensor with any strides, within an autograd function."""
    return tensor.contiguous().numpy().reshape(-1, *(shape or tensor.shape[-1:]))
