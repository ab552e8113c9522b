"""Operations on arrays for use in kernels, where Numba's own versions take seconds to compile."""

from typing import Any

from numpy.typing import NDArray

from tokenmill.base.jit import compiled_inline


@compiled_inline
def copy_into(target: NDArray[Any], source: NDArray[Any]) -> None:
    """Copy a vector to the start of another vector. The two must not overlap.

    For ``target[:] = source``, Numba would compile its string formatting just for the error message about
    shapes.
    """
    if len(source) > len(target):
        raise IndexError("the source of a copy is longer than its target")
    for index in range(len(source)):
        target[index] = source[index]


@compiled_inline
def append_to(target: NDArray[Any], size: int, source: NDArray[Any]) -> int:
    """Copy a vector after the first ``size`` items of another vector, and return the new size."""
    copy_into(target[size:], source)
    return size + len(source)
