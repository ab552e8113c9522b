"""The names and element sizes of dtypes, for code that must not import torch, such as planning."""

Dtype = object
"""A dtype of torch, or its name."""
_BYTES = {"bfloat16": 2, "float16": 2, "float32": 4, "float64": 8}


def dtype_name(dtype: Dtype) -> str:
    """Return the name of a dtype as it is written in configs.

    >>> dtype_name("bfloat16")
    'bfloat16'
    """
    return str(dtype).removeprefix("torch.")


def bytes_of(dtype: Dtype) -> int:
    """Return the size of one element of a dtype, in bytes."""
    return _BYTES[dtype_name(dtype)]


def exact_bytes(dtype: Dtype) -> int:
    """Return the element size of a tensor that is kept in at least float32 in a model of this dtype."""
    return max(_BYTES["float32"], bytes_of(dtype))
