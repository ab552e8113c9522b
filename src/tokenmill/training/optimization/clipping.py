"""Gradient clipping (arXiv:1211.5063, section 3.2) by one norm over all ranks."""

import functools
import math
from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor

from tokenmill.base.internals import has_internal
from tokenmill.parallel.collectives import Group, all_reduce, gather_objects

__all__: list[str] = []

_MAX_CPU_VALUES = 1 << 17
"""Values that a CPU copies to float64 at once; the copy stays in its cache."""


def all_names(names: Iterable[str], everyone: Group) -> list[str]:
    """Names of the parameters of all ranks, in one order; raises GangError if a rank is gone."""
    return sorted({name for found in gather_objects(sorted(names), everyone) for name in found})


def gradient_norm(
    counted: Mapping[str, Tensor], everyone: Group, names: Sequence[str] | None = None
) -> float:
    """Euclidean norm of all gradients of the world as one vector, added up in float64.

        √ Σ g²: one message of one number for each parameter

    Squares of each parameter are added without an error: which stage of a pipeline holds which does not
    change the last bit.

    Args:
        counted: name -> gradient that this rank counts; every number of the model on exactly one rank.
        everyone: all ranks.
        names: of the parameters of all ranks; None: those of ``counted``.

    Returns:
        The same number on every rank; not finite if any gradient is not.

    Raises:
        GangError: a rank is gone.
    """
    order = sorted(counted) if names is None else names
    place = {name: index for index, name in enumerate(order)}
    total = torch.zeros(len(order), dtype=torch.float64, device=everyone.device)
    if counted:
        total[[place[name] for name in counted]] = _sum_squares(list(counted.values()))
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
    """Return the sum of squares by dot products, which use all threads; torch's norm uses one."""
    flat = tensor.flatten()
    if flat.numel() > _MAX_CPU_VALUES:
        return functools.reduce(torch.add, map(_sum_squares_on_cpu, torch.split(flat, _MAX_CPU_VALUES)))
    wide = flat.to(torch.float64, copy=True)  # aligned: the bits of BLAS may depend on the address
    return wide.dot(wide)


def clip_scale(norm: float, max_norm: float) -> float:
    """Factor that brings gradients of a norm down to the largest allowed one.

    >>> clip_scale(0.5, 1.0)
    1.0
    """
    return min(1.0, max_norm / (norm + 1e-6))
