"""Limits on the difference between two sound computations of a model, by their dtype.

A deviation is the L2 norm of a difference, relative to that of the values.
"""

import math

import torch

__all__: list[str] = []

_SUM_FACTOR = 256
"""Kernels add in float32. For 16-bit values that hides the order of a long sum; for wider ones it shows."""
_MATMUL_EPSILONS = {"high": 2.0**-10, "medium": 2.0**-7}
"""Of the formats to which float32 matmuls may round their inputs: TF32 and bfloat16."""
_UNITS_PER_LAYER = 2
_OUTER_LAYERS = 2  # the embedding and the head round too


def rounding_unit(dtype: torch.dtype) -> float:
    """Return the relative difference that rounding leaves between two sound versions of one operation."""
    epsilon = torch.finfo(dtype).eps
    if dtype.itemsize < torch.float32.itemsize:
        return epsilon
    if dtype == torch.float32:
        return _MATMUL_EPSILONS.get(torch.get_float32_matmul_precision(), _SUM_FACTOR * epsilon)
    return _SUM_FACTOR * epsilon


def tolerance(dtype: torch.dtype, num_layers: int) -> float:
    """Return the largest deviation of a model's outputs or gradients that counts as rounding.

    The layers round independently, so their errors add up like a random walk. Trained weights and the choice
    of experts can amplify them further, which the caller must measure or rule out.

    >>> tolerance(torch.bfloat16, 2), round(tolerance(torch.bfloat16, 32), 3)
    (0.03125, 0.091)
    """
    return _UNITS_PER_LAYER * rounding_unit(dtype) * math.sqrt(num_layers + _OUTER_LAYERS)
