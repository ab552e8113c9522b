"""Dispatch to the Numba kernels that replace torch's operations on a single CPU thread."""

import functools
import importlib
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import MissingExtraError
from tokenmill.kernels.checking.fast_paths import is_on

__all__ = ["numba_kernels", "rows_of"]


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


@functools.cache
def _numba_kernels() -> Any:
    try:
        return importlib.import_module("tokenmill.kernels.cpu.numba_ops")
    except MissingExtraError:
        return None


def rows_of(tensor: Tensor, *shape: int) -> Any:
    """A contiguous tensor as an array [T, …] in the same memory; last dimensions as given, or one."""
    return tensor.detach().view(-1, *(shape or tensor.shape[-1:])).numpy()
