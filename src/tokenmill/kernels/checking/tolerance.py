"""Tolerances for the difference between two correct computations of a model, by dtype.

The first-step checks use them to distinguish rounding from a faulty kernel. A *deviation* is the L2 norm of a
difference, relative to the L2 norm of the values.
"""

import math

import torch

_SUM_FACTOR = 256
"""Allowance, in epsilons, for the order of long sums in float32 and wider dtypes.

Kernels accumulate in float32. That hides the order of summation for 16-bit values, but not for wider ones.
"""
_MATMUL_EPSILONS = {"high": 2.0**-10, "medium": 2.0**-7}
"""Epsilons of TF32 and bfloat16, to which float32 matmuls may round at these precision settings."""
_UNITS_PER_LAYER = 2  # deviation allowed for one layer, in multiples of ``rounding_unit``
_OUTER_LAYERS = 2  # the embedding and the head round too


def rounding_unit(dtype: torch.dtype) -> float:
    """Return the relative rounding difference between two correct versions of one operation."""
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
