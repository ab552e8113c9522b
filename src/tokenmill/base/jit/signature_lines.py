"""Format and parse the lines of ``signatures.txt``, each a kernel with the types of its arguments.

``ahead`` uses that file to compile the kernels before their first call.
"""

import pkgutil
import sys
from collections.abc import Sequence
from typing import Any

from tokenmill.base.extras import optional


def kernel_and_types(signature: str) -> tuple[Any, tuple[Any, ...]]:
    """Parse a line of ``signatures.txt`` into the kernel and its Numba argument types."""
    numba = optional("numba", "compiling kernels")
    make_tuple = numba.types.BaseTuple.from_types
    namespace = {
        **vars(numba.types),
        "bool": numba.boolean,
        "omitted": lambda **named: numba.types.Omitted(named["default"]),
        "readonly": lambda array: array.copy(readonly=True),
        "record": lambda name: numba.from_dtype(pkgutil.resolve_name(name)),
        "named": lambda name, *parts: make_tuple(parts, pkgutil.resolve_name(name)),
        "tuple": lambda *parts: make_tuple(parts),
    }
    path, _, types = signature.partition("(")
    module, _, name = path.rpartition(".")
    kinds = eval(f"[{types[:-1]}]", namespace)  # noqa: S307 - a file of this package
    return pkgutil.resolve_name(f"{module}:{name}"), tuple(kinds)


def signature_of(kernel: Any, types: Sequence[Any]) -> str:
    """Format a kernel and its argument types as a line of ``signatures.txt``."""
    return f"{kernel.__module__}.{kernel.__qualname__}({', '.join(map(_format_type, types))})"


def _format_type(kind: Any) -> str:
    """Format a Numba type as a Python expression that ``kernel_and_types`` can evaluate."""
    types = sys.modules["numba"].types
    if isinstance(kind, types.BaseTuple):
        parts = ", ".join(map(_format_type, kind.types))
        named_tuple = getattr(kind, "instance_class", None)
        return (
            f"named('{named_tuple.__module__}:{named_tuple.__name__}', {parts})"
            if named_tuple
            else f"tuple({parts})"
        )
    if isinstance(kind, types.Record):
        return f"record('{_name_record(kind)}')"
    if not isinstance(kind, types.Array):
        return str(kind)
    axes = [":"] * kind.ndim
    # In Numba's notation, ``::1`` marks the contiguous axis.
    if kind.layout != "A":
        axes[-1 if kind.layout == "C" else 0] = "::1"
    text = f"{_format_type(kind.dtype)}[{', '.join(axes)}]"
    return text if kind.mutable else f"readonly({text})"


def _name_record(kind: Any) -> str:
    """Return the name of a module constant that holds a record's dtype.

    Referring to the constant keeps the line correct when a field is added to the dtype.
    """
    dtype = kind.dtype
    return min(
        f"{module}:{name}"
        for module in list(sys.modules)
        if module.startswith("tokenmill.")
        for name, value in vars(sys.modules[module]).items()
        if type(value) is type(dtype) and value == dtype
    )
