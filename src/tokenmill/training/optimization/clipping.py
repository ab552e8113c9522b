"""Compute the global gradient norm over all ranks, for clipping (arXiv:1211.5063, section 3.2).

``GuardedOptimizer`` calls this module in every step.
"""

import functools
import math
from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor

from tokenmill.base.internals import has_internal
from tokenmill.parallel.collectives import Group, all_reduce, gather_objects

_MAX_CPU_VALUES = 1 << 17
"""Number of values that a CPU converts to float64 at once, so that the copy stays in its cache."""


def all_names(names: Iterable[str], everyone: Group) -> list[str]:
    """Return the sorted union of all ranks' names. Raises GangError if a rank is gone."""
    return sorted({name for rank_names in gather_objects(sorted(names), everyone) for name in rank_names})


def gradient_norm(
    counted: Mapping[str, Tensor], everyone: Group, names: Sequence[str] | None = None
) -> float:
    """Return the Euclidean norm of all gradients on all ranks as one vector, summed in float64.

    The ranks all-reduce one sum of squares per parameter. These sums are then added exactly, so the result
    does not depend on which pipeline stage holds which parameter.

    Args:
        counted: the gradients that this rank counts, by name. Each value must be on exactly one rank.
        everyone: the group of all ranks.
        names: the names of the parameters of all ranks. None means those of ``counted``.

    Returns:
        The same number on every rank. It is not finite if any gradient is not.

    Raises:
        GangError: a rank is gone.
    """
    order = sorted(counted) if names is None else names
    index_by_name = {name: index for index, name in enumerate(order)}
    total = torch.zeros(len(order), dtype=torch.float64, device=everyone.device)
    if counted:
        total[[index_by_name[name] for name in counted]] = _sum_squares(list(counted.values()))
    squares = all_reduce(total, everyone).tolist()
    try:
        return math.sqrt(math.fsum(squares))
    except OverflowError:
        return math.inf


def _sum_squares(tensors: list[Tensor]) -> Tensor:
    """Return the sum of each tensor's squares, in float64."""
    if tensors[0].is_cpu:
        return torch.stack([_sum_squares_on_cpu(tensor) for tensor in tensors])
    return _norms(tensors).square()


def _norms(tensors: list[Tensor]) -> Tensor:
    if not has_internal("torch._foreach_norm"):
        return torch.stack([torch.linalg.vector_norm(tensor, dtype=torch.float64) for tensor in tensors])
    return torch.stack(torch._foreach_norm(tensors, 2, dtype=torch.float64))


def _sum_squares_on_cpu(tensor: Tensor) -> Tensor:
    """Return the sum of squares using dot products, which use all threads, unlike torch's norm."""
    flat = tensor.flatten()
    if flat.numel() > _MAX_CPU_VALUES:
        return functools.reduce(torch.add, map(_sum_squares_on_cpu, torch.split(flat, _MAX_CPU_VALUES)))
    # Always copy, to get aligned memory: the last bits of a BLAS result may depend on the address.
    wide = flat.to(torch.float64, copy=True)
    return wide.dot(wide)


def clip_scale(norm: float, max_norm: float) -> float:
    """Return the factor, at most 1, that scales gradients of ``norm`` down to ``max_norm``.

    >>> clip_scale(0.5, 1.0)
    1.0
    """
    return min(1.0, max_norm / (norm + 1e-6))
