"""Numba intrinsics for atomic operations and raw addresses.

With them, the threads of ``pass_program`` coordinate their work without the Python interpreter. The atomic
operations work on the element ``array[index]`` of an int64 array, and are sequentially consistent.

As usual for Numba intrinsics, each function returns its signature and a function that generates its LLVM
code. Callers leave out the first argument, ``context``.
"""

import time
from collections.abc import Callable
from typing import Any

from tokenmill.base.extras import optional
from tokenmill.base.internals import require_internal

_PURPOSE = "multithreaded matmuls on a CPU"
types = optional("numba.core.types", _PURPOSE)
ir = optional("llvmlite.ir", _PURPOSE)
cgutils = require_internal("numba.core.cgutils", _PURPOSE)
require_internal("numba.core.cgutils.ValueStructProxy._getvalue", _PURPOSE)
intrinsic: Callable[[Callable[..., Any]], Callable[..., Any]] = optional(
    "numba.extending", _PURPOSE
).intrinsic
_ORDER = "seq_cst"


@intrinsic
def load(context: Any, array: Any, index: Any) -> Any:
    """Atomically load ``array[index]``."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.load_atomic(_element_pointer(context, builder, signature, arguments), _ORDER, 8)

    return types.int64(array, index), generate


@intrinsic
def store(context: Any, array: Any, index: Any, value: Any) -> Any:
    """Atomically store ``array[index]``. A thread that sees the value also sees all earlier writes."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        builder.store_atomic(
            arguments[2], _element_pointer(context, builder, signature, arguments), _ORDER, 8
        )
        return context.get_dummy_value()

    return types.void(array, index, types.int64), generate


@intrinsic
def add(context: Any, array: Any, index: Any, value: Any) -> Any:
    """Atomically add to ``array[index]``, and return its previous value."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointer = _element_pointer(context, builder, signature, arguments)
        return builder.atomic_rmw("add", pointer, arguments[2], _ORDER)

    return types.int64(array, index, types.int64), generate


@intrinsic
def replace(context: Any, array: Any, index: Any, expected: Any, value: Any) -> Any:
    """Atomically compare and swap ``array[index]``, and return whether it had the expected value."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointer = _element_pointer(context, builder, signature, arguments)
        old_value_and_success = builder.cmpxchg(pointer, arguments[2], arguments[3], _ORDER, _ORDER)
        return builder.extract_value(old_value_and_success, 1)

    return types.boolean(array, index, types.int64, types.int64), generate


@intrinsic
def sched_yield(context: Any) -> Any:
    """Yield the processor to another thread."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        function_type = ir.FunctionType(ir.IntType(32), [])
        builder.call(cgutils.get_or_insert_function(builder.module, function_type, "sched_yield"), [])
        return context.get_dummy_value()

    return types.void(), generate


@intrinsic
def nanoseconds(context: Any, array: Any, index: Any) -> Any:
    """Return the monotonic clock's time in nanoseconds.

    ``array[index]`` and the element after it are overwritten, as scratch memory for ``clock_gettime``.
    """

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        timespec = _element_pointer(context, builder, signature, arguments)
        int64 = ir.IntType(64)
        function_type = ir.FunctionType(ir.IntType(32), [ir.IntType(32), int64.as_pointer()])
        clock_gettime = cgutils.get_or_insert_function(builder.module, function_type, "clock_gettime")
        builder.call(clock_gettime, [ir.Constant(ir.IntType(32), time.CLOCK_MONOTONIC), timespec])
        tv_sec, tv_nsec = (
            builder.load(builder.gep(timespec, [ir.Constant(int64, field)])) for field in range(2)
        )
        return builder.add(builder.mul(tv_sec, ir.Constant(int64, 10**9)), tv_nsec)

    return types.int64(array, index), generate


@intrinsic
def call_kernel(context: Any, step: Any, address: Any, first: Any, end: Any, num_tokens: Any) -> Any:
    """Call the compiled kernel at ``address``, which comes from ``product_code`` or ``step_code``.

    ``step`` is a record that starts with the kernel's operands. The kernel computes the units of work from
    ``first`` to ``end``.
    """

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        int64 = ir.IntType(64)
        function = builder.inttoptr(arguments[1], ir.FunctionType(ir.VoidType(), [int64] * 4).as_pointer())
        builder.call(function, [builder.ptrtoint(arguments[0], int64), *arguments[2:]])
        return context.get_dummy_value()

    return types.void(step, *[types.int64] * 4), generate


def _element_pointer(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
    """Emit a pointer to ``array[index]``, given an intrinsic's first two arguments."""
    array = context.make_array(signature.args[0])(context, builder, arguments[0])
    return builder.gep(array.data, [arguments[1]])
