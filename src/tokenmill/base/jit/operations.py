"""Generate LLVM IR directly for the commonest operations in kernels, with the same results as Numba.

``shortcuts`` installs this to compile faster. Numba compiles a separate function for ``min``, ``max``,
``int``, ``ord`` and ``in``, for each type and in each process. And for each index it copies the array's
structure to the stack, which LLVM must then undo.
"""

import functools
import importlib
import operator
from typing import Any

from tokenmill.base.jit.linking import Method, numba_core

_INDEXING = (operator.getitem, operator.setitem)


def find_signature(context: Any, operation: Any, given: Any) -> Any:
    """Return the signature of a call of a builtin that this module implements, or None for other calls.

    ``given`` holds the Numba types of the call's arguments.
    """
    types = numba_core("types")
    signature = numba_core("typing").signature
    match given:
        case [types.StringLiteral(literal_value=text)] if operation is ord and len(text) == 1:
            return signature(types.int64, *given)
        case [types.Integer()] if operation is int:
            integer = types.unliteral(given[0])
            return signature(integer, integer)
        case [types.Integer(), types.Integer()] if operation in (min, max):
            common = context.unify_types(*map(types.unliteral, given))
            if isinstance(common, types.Integer):  # int64 and uint64 make a float
                return signature(common, common, common)
    return None


def get_function(original: Method, context: Any, function: Any, signature: Any, **named: Any) -> Any:
    """Return the code generator for an operation: this module's if it has one, else Numba's.

    This replaces Numba's method of the same name (see ``shortcuts``).
    """
    write = _find_writer(context, getattr(function, "typing_key", function), signature)
    if write is None:
        return original(context, function, signature, **named)
    return lambda builder, values, _location=None: write(context, builder, signature, values)


def _find_writer(context: Any, operation: Any, signature: Any) -> Method | None:
    """Return the function of this module that emits the IR of an operation, or None if there is none."""
    types = numba_core("types")
    if find_signature(context.typing_context, operation, signature.args) == signature:
        return functools.partial(_write_builtin, operation)
    match signature.args:
        case [types.UniTuple(dtype=item), types.Integer() as value] if operation is operator.contains:
            if isinstance(context.typing_context.unify_types(item, value), types.Integer):
                return _write_contains
        case [array] if type(array) is types.Array and operation == "__array__":
            raise NotImplementedError  # as Numba does, but only after it has reloaded all its registries
        case [array, index, *_] if type(array) is types.Array and operation in _INDEXING:
            index_types = _split_index(index)
            is_item = len(index_types) == array.ndim > 0 and set(index_types) <= {types.intp, types.uintp}
            if is_item and not context.enable_boundscheck:
                return _write_item
    return None


def _write_builtin(operation: Any, context: Any, builder: Any, signature: Any, values: Any) -> Any:
    """Emit the IR of ``ord`` of a literal, ``int`` of an integer, or ``min`` or ``max`` of two integers."""
    if operation is ord:
        return context.get_constant(signature.return_type, ord(signature.args[0].literal_value))
    if operation is int:
        return values[0]
    compare = builder.icmp_signed if signature.return_type.signed else builder.icmp_unsigned
    return builder.select(compare("<" if operation is min else ">", *values), *values)


def _write_contains(context: Any, builder: Any, signature: Any, values: Any) -> Any:
    """Emit the IR of ``value in items`` for a tuple of integers, as one comparison for each item."""
    cgutils = numba_core("cgutils")
    operand_types = (signature.args[0].dtype, signature.args[1])
    is_contained = cgutils.false_bit
    for item in cgutils.unpack_tuple(builder, values[0]):
        is_contained = builder.or_(
            is_contained, context.generic_compare(builder, operator.eq, operand_types, (item, values[1]))
        )
    return is_contained


def _split_index(index: Any) -> tuple[Any, ...]:
    """Return the Numba type of each axis of an index, which may be a tuple or a single value."""
    return tuple(index) if isinstance(index, numba_core("types").BaseTuple) else (index,)


def _write_item(context: Any, builder: Any, signature: Any, values: Any) -> Any:
    """Emit the IR that reads one item of an array, or that writes it if a third value is given."""
    cgutils = numba_core("cgutils")
    arrays = importlib.import_module("numba.np.arrayobj")
    array, index = signature.args[:2]
    index_types = _split_index(index)

    # Compute the item's address from the fields of the array's structure, without copying it to the stack.
    read_field = functools.partial(context.data_model_manager[array].get, builder, values[0])
    shape = cgutils.unpack_tuple(builder, read_field("shape"))
    strides = () if array.layout in "CF" else cgutils.unpack_tuple(builder, read_field("strides"))
    index_values = [values[1]] if index in index_types else cgutils.unpack_tuple(builder, values[1])
    axes = zip(index_types, index_values, shape, strict=True)
    indices = [arrays.fix_integer_index(context, builder, *axis) for axis in axes]
    pointer = cgutils.get_item_pointer2(
        context, builder, read_field("data"), shape, strides, array.layout, indices
    )

    if len(values) == 2:
        return arrays.load_item(context, builder, array, pointer)
    item = context.cast(builder, values[2], signature.args[2], array.dtype)
    arrays.store_item(context, builder, array, item, pointer)
    return context.get_dummy_value()
