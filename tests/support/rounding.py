"""Limits on rounding errors that hold on any processor; tools/margins measures what is left of them."""

import math

__all__ = ["rounding_limit"]

MARGIN = 10
EPS = {"bfloat16": 2.0**-7, "float16": 2.0**-10, "float32": 2.0**-23, "float64": 2.0**-52}


def rounding_limit(num_roundings: int, size: float = 1.0, dtype: str = "float32") -> float:
    """Ten times the error to expect of a result, 10 √n ε size.

    Independent errors add up like a random walk (Higham and Mary, A new approach to probabilistic rounding
    error analysis, 2019). Vector width and matmul kernel only change their order.

    Args:
        num_roundings: n, of all operations that lead to one value; a sum has one for each term.
        size: of the largest value on the way; 1 gives a relative limit.
        dtype: in which it is computed.
    """
    return MARGIN * math.sqrt(num_roundings) * EPS[dtype] * float(size)
