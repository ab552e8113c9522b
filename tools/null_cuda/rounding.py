"""Makes Triton's interpreter round bfloat16 and FP8 as a GPU does: to the nearest value, ties to even.

Left alone, it truncates to bfloat16, loses the carry when it rounds to FP8, and computes on the bits of a
bfloat16 as on an integer. Here a register of bfloat16 is a float32 array whose values are all representable,
so that numpy computes with it; loads and stores convert.
"""

import functools
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
import triton.language as tl
from triton.runtime import interpreter

__all__ = ["round_as_gpu", "round_to_bfloat16"]

_FP8 = {"fp8e4nv": torch.float8_e4m3fn, "fp8e5": torch.float8_e5m2}
_COMPUTING = ("cast_impl", "binary_op", "unary_op", "create_fma")
"""Methods of the interpreter whose results may need more bits than their dtype has."""


def round_to_bfloat16(values: npt.ArrayLike) -> npt.NDArray[np.float32]:
    """Return the nearest values that bfloat16 has, in float32."""
    exact = np.asarray(values, dtype=np.float32)
    bits = exact.view(np.uint32)
    nearest = (bits + 0x7FFF + (bits >> 16 & 1)) & 0xFFFF0000
    return np.where(np.isnan(exact), np.float32("nan"), nearest.view(np.float32))


def _bits_of(values: npt.ArrayLike) -> npt.NDArray[np.uint16]:
    return (round_to_bfloat16(values).view(np.uint32) >> 16).astype(np.uint16)


def _compute(method: Any, *arguments: Any) -> Any:
    result = method(*arguments)
    if (
        result.dtype.name == "bf16" and result.data.dtype.kind == "f"
    ):  # a comparison keeps its operands' dtype
        result.data = round_to_bfloat16(result.data)
    return result


def _convert(real: Any, values: Any, source: Any, target: Any, mode: Any) -> Any:
    if not {source.name, target.name} - {"bf16", "fp32"}:
        return values if mode is None else round_to_bfloat16(values)  # a plain cast is rounded afterwards
    if source.name in ("bf16", "fp32") and target.name in _FP8:
        return torch.tensor(values).to(_FP8[target.name]).view(torch.uint8).numpy()
    return real(values, source, target, mode)


def _load(real: Any, pointers: Any, mask: Any, other: Any, *hints: Any) -> Any:
    if pointers.get_element_ty().name != "bf16":
        return real(pointers, mask, other, *hints)
    zeros = np.zeros(pointers.data.shape, np.uint16)
    bits = interpreter._interpreter.load(pointers.data, mask.data, zeros, zeros.dtype)
    values = (bits.astype(np.uint32) << 16).view(np.float32)
    return interpreter.TensorHandle(
        values if other is None else np.where(mask.data, values, other.data), tl.bfloat16
    )


def _store(real: Any, pointers: Any, value: Any, *others: Any) -> None:
    if pointers.get_element_ty().name == "bf16":
        value = interpreter.TensorHandle(_bits_of(value.data), tl.uint16)
    real(pointers, value, *others)


def round_as_gpu() -> None:
    """Change the interpreter of this process."""
    builder = interpreter.interpreter_builder
    numpy_dtype = interpreter._get_np_dtype
    dtypes = {"bf16": np.dtype(np.float32)}

    def register_dtype(kind: Any) -> Any:
        if (name := kind.scalar.name) not in dtypes:
            dtypes[name] = numpy_dtype(kind)
        return dtypes[name]

    interpreter._get_np_dtype = register_dtype
    interpreter._validate_np_data_size = lambda data, kind: data.itemsize <= register_dtype(kind).itemsize
    interpreter._convert_float = functools.partial(_convert, interpreter._convert_float)
    for name in _COMPUTING:
        setattr(builder, name, functools.partial(_compute, getattr(builder, name)))
    builder.create_masked_load = functools.partial(_load, builder.create_masked_load)
    builder.create_masked_store = functools.partial(_store, builder.create_masked_store)
    builder.create_fabs = lambda value: builder.unary_op(value, np.abs)
    builder.get_bf16 = lambda value: interpreter.TensorHandle(round_to_bfloat16([value]), tl.bfloat16)
