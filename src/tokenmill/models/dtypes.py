"""Element sizes by dtype name. Imports no torch."""

__all__ = ["Dtype", "bytes_of", "dtype_name", "exact_bytes"]

Dtype = object
"""A dtype of torch, or its name."""
_BYTES = {"bfloat16": 2, "float16": 2, "float32": 4, "float64": 8}


def dtype_name(dtype: Dtype) -> str:
    """Name of a dtype, as configs write it.

    >>> dtype_name("bfloat16")
    'bfloat16'
    """
    return str(dtype).removeprefix("torch.")


def bytes_of(dtype: Dtype) -> int:
    """Bytes per element."""
    return _BYTES[dtype_name(dtype)]


def exact_bytes(dtype: Dtype) -> int:
    """Bytes per element of a tensor that stays in at least float32 in a model of this dtype."""
    return max(_BYTES["float32"], bytes_of(dtype))
