"""A small language for writing the CPU kernels of a forward pass, and the record of their operands.

A kernel is a Python function ``emit(step, first, end, **constants)``. It emits the LLVM instructions that
compute a step's units of work from ``first`` to ``end``. It reads its operands from ``step`` (a
``StepCode``), and computes with ``Value`` objects, whose operators emit instructions. ``attention_code``,
``row_code``, ``recurrent_code`` and ``training_code`` are written this way.

LLVM compiles such a kernel in a small fraction of the time that Numba needs for the same loops, and only if a
model has that step. Sums are never reordered, so a result depends only on its operands.
"""

import ctypes
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tokenmill.kernels.cpu import machine_code
from tokenmill.kernels.cpu.machine_code import FLOAT, INT, LANES, LONG, WORD, Code, Processor, vector
from tokenmill.kernels.cpu.product_code import OPERANDS

_INTEGERS = (
    *OPERANDS,
    *("operation", "code", "kind", "row_bytes", "tokens"),
    *("new_keys", "new_values", "keys", "values", "group", "item_bytes"),
    *("head_stride", "window", "query_turns", "key_turns", "state", "time_steps"),
)
STEP = np.dtype(
    [*((name, np.int64) for name in _INTEGERS), ("eps", np.float64), ("factor", np.float64)], True
)
"""The record of one step of a CPU forward pass. Its fields are addresses, sizes, and strides in bytes.

Each kernel documents what the fields mean to it.
"""
TOKEN_FIELDS = ("bounds", "slots", "longest", "max_segments", "partials", "turns", "turn_bytes", "states")
"""The int64 operands that change from pass to pass. Each step's field ``tokens`` points to them."""
_MIN_EXPONENT = -60.0
"""Lower limit for the argument of ``exp``. Products with smaller results would be subnormal, and slow."""
_ROUNDER = 1.5 * 2**23
"""Adding this to a float rounds it to an integer, which the lowest bits of the sum then hold."""
_LOG_2_HIGH = 355 / 512
"""The leading bits of log(2), few enough that products with small integers are exact."""
_LINE_BYTES = 64


class Value:
    """A value in a kernel: an int64, which may be an address, or a vector of floats.

    Its operators emit LLVM instructions. A Python number or a vector of one float is broadcast to all lanes.
    ``held`` is the underlying LLVM value.
    """

    def __init__(self, code: Code, held: Any) -> None:
        self.code = code
        self.held = held

    def _matched(self, *others: "Value | float") -> list[Any]:
        """Return the LLVM values of this and the other operands, broadcast to a common type."""
        values = [
            operand.held if isinstance(operand, Value) else self.held.type(operand)
            for operand in (self, *others)
        ]
        if self.held.type == LONG:
            return values
        count = max(value.type.count for value in values)
        return [
            value if value.type.count == count else self.code.shuffle(value, value, [0] * count)
            for value in values
        ]

    def _apply(self, name: str, other: "Value | float") -> "Value":
        """Emit the binary instruction ``name``, or for a vector its float version, such as fadd."""
        operation = getattr(self.code.builder, name if self.held.type == LONG else f"f{name}")
        return Value(self.code, operation(*self._matched(other)))

    def __add__(self, other: "Value | float") -> "Value":
        return self._apply("add", other)

    def __sub__(self, other: "Value | float") -> "Value":
        return self._apply("sub", other)

    def __mul__(self, other: "Value | float") -> "Value":
        return self._apply("mul", other)

    def __truediv__(self, other: "Value | float") -> "Value":
        return self._apply("div", other)

    def __floordiv__(self, other: "Value | int") -> "Value":
        return self._apply("udiv", other)

    def __mod__(self, other: "Value | int") -> "Value":
        return self._apply("urem", other)

    def times_plus(self, factor: "Value | float", added: "Value | float") -> "Value":
        """Return self · factor + added, as a fused multiply-add."""
        return Value(self.code, self.code.fused(*self._matched(factor, added)))

    def if_below(self, limit: "Value | float", then: "Value | float", otherwise: "Value | float") -> "Value":
        """Return ``then`` in the lanes that are below ``limit``, and ``otherwise`` elsewhere or for NaN."""
        builder = self.code.builder
        value, bound, *choices = self._matched(limit, then, otherwise)
        compare = builder.icmp_signed if value.type == LONG else builder.fcmp_ordered
        return Value(self.code, builder.select(compare("<", value, bound), *choices))

    def at_least(self, other: "Value | float") -> "Value":
        """Return the larger of two values."""
        return self.if_below(other, other, self)

    def at_most(self, other: "Value | int") -> "Value":
        """Return the smaller of two integers."""
        return self.if_below(other, self, other)

    def call(self, name: str, *others: "Value") -> "Value":
        """Apply an LLVM intrinsic, such as sqrt, to this vector."""
        vector_type = self.held.type
        return Value(
            self.code,
            self.code.call(f"llvm.{name}.v{vector_type.count}f32", vector_type, *self._matched(*others)),
        )

    def as_float(self) -> "Value":
        """Convert this integer to a vector of one float."""
        return Value(self.code, self.code.repeated(self.code.builder.sitofp(self.held, FLOAT), 1))

    def lanes(self, first: int, end: int) -> "Value":
        """Return the lanes from ``first`` to ``end``, padded with zeros beyond this vector's last lane."""
        vector_type = self.held.type
        if (first, end) == (0, vector_type.count):
            return self
        # The index ``vector_type.count`` selects a lane of the second vector, which is all zeros.
        chosen = [min(lane, vector_type.count) for lane in range(first, end)]
        return Value(self.code, self.code.shuffle(self.held, vector_type(None), chosen))

    def reduce(self, combine: Callable[["Value", "Value"], "Value"]) -> "Value":
        """Reduce the vector to one lane with ``combine``. The number of lanes must be a power of two."""
        half = self.held.type.count // 2
        if not half:
            return self
        return combine(self.lanes(0, half), self.lanes(half, 2 * half)).reduce(combine)

    def polynomial(self, coefficients: Sequence[float]) -> "Value":
        """Evaluate a polynomial at this value. The coefficients start with the constant term."""
        total = self.times_plus(coefficients[-1], coefficients[-2])
        for coefficient in reversed(coefficients[:-2]):
            total = total.times_plus(self, coefficient)
        return total

    def exp(self, *, minus_one: bool = False) -> "Value":
        """Return the exponential of x ≤ 0, computed as 2ⁿ eʳ with |r| ≤ log(2) / 2.

        With ``minus_one``, return exp(x) - 1.
        """
        builder = self.code.builder
        integers = vector(INT, self.held.type.count)
        exponent = self.at_least(_MIN_EXPONENT)
        # The low bits of ``rounded`` hold n + 127, which is the exponent field of the float 2ⁿ.
        rounded = exponent.times_plus(1 / math.log(2), _ROUNDER + 127)
        n = rounded - (_ROUNDER + 127)
        # r = x - n log(2), with log(2) split into two parts so that no precision is lost.
        r = n.times_plus(_LOG_2_HIGH - math.log(2), n.times_plus(-_LOG_2_HIGH, exponent))
        bits = builder.shl(builder.bitcast(rounded.held, integers), integers(23))
        two_to_n = Value(self.code, builder.bitcast(bits, self.held.type))
        exp_r_minus_one = r.polynomial([1 / math.factorial(k) for k in range(1, 8)]) * r
        return exp_r_minus_one.times_plus(two_to_n, two_to_n - 1.0 if minus_one else two_to_n)

    def sigmoid(self) -> "Value":
        """Return 1 / (1 + e⁻ˣ)."""
        # For x < 0, use eˣ / (1 + eˣ), so that the exponent is never positive.
        power = (self.call("fabs") * -1.0).exp()
        return self.if_below(0.0, power, 1.0) / (power + 1.0)

    def soft_capped(self, cap: "Value") -> "Value":
        """Return cap · tanh(x / cap)."""
        # With m = exp(-2 |x| / cap) - 1, the magnitude of the tanh is |m| / (m + 2).
        exp_minus_one = (self.call("fabs") / (cap * -0.5)).exp(minus_one=True)
        return (exp_minus_one / (exp_minus_one + 2.0) * cap).call("copysign", self)

    def _pointer(self, kind: Any) -> Any:
        return self.code.builder.inttoptr(self.held, kind.as_pointer())

    def integer(self, index: "Value | int" = 0) -> "Value":
        """Treat this value as the address of an int64 array, and load the element at ``index``."""
        return Value(self.code, self.code.load((self + index * 8)._pointer(LONG), LONG))

    def floats(self, count: int = 1, item_bytes: int = 4) -> "Value":
        """Load ``count`` floats from this address, stored as float32 or, with 2-byte items, as bfloat16."""
        builder = self.code.builder
        stored_type = vector(FLOAT if item_bytes == 4 else WORD, count)
        loaded = self.code.load(self._pointer(stored_type), stored_type)
        if item_bytes == 2:
            integers = vector(INT, count)
            bits = builder.shl(builder.zext(loaded, integers), integers(16))
            loaded = builder.bitcast(bits, vector(FLOAT, count))
        return Value(self.code, loaded)

    def store(self, floats: "Value", item_bytes: int = 4) -> None:
        """Store floats at this address as float32 or, with 2-byte items, as bfloat16 (ties to even)."""
        stored = floats.held if item_bytes == 4 else self.code.round_to_bfloat16(floats.held)
        self.code.store(self._pointer(stored.type), stored)

    def prefetch(self, num_bytes: int) -> None:
        """Prefetch ``num_bytes`` of memory from this address, which need not be valid."""
        self.code.prefetch(self.held, -(-num_bytes // _LINE_BYTES))


class StepCode:
    """Gives a kernel its operands, and emits its loops.

    ``step[name]`` loads a field of ``STEP`` or ``TOKEN_FIELDS``.
    """

    def __init__(self, code: Code, address: Any, num_tokens: Any) -> None:
        self.code = code
        self.num_tokens = Value(code, num_tokens)
        self._address = Value(code, address)
        self._loaded: dict[str, Value] = {}

    def __getitem__(self, name: str) -> Value:
        if name not in self._loaded:
            record = self["tokens"] if name in TOKEN_FIELDS else self._address
            names = TOKEN_FIELDS if name in TOKEN_FIELDS else STEP.names or ()
            builder = self.code.builder
            # Load in the entry block, so that the cached value is available everywhere in the kernel.
            with builder.goto_entry_block():
                value = record.integer(names.index(name))
                if name not in (*TOKEN_FIELDS, *_INTEGERS):  # a float64 field, which kernels use as float32
                    number = builder.fptrunc(builder.bitcast(value.held, machine_code.DOUBLE), FLOAT)
                    value = Value(self.code, self.code.repeated(number, 1))
            self._loaded[name] = value
        return self._loaded[name]

    def constant(self, number: float, count: int = 1) -> Value:
        """Return a vector with ``number`` in each of its ``count`` lanes."""
        return Value(self.code, vector(FLOAT, count)(number))

    def stack(self, num_bytes: int) -> Value:
        """Allocate stack memory that lasts until the kernel returns, and return its address."""
        return Value(self.code, self.code.builder.ptrtoint(self.code.stack(num_bytes), LONG))

    def if_positive(self, integer: Value) -> Any:
        """Return a context manager whose instructions run only if an integer or address is positive."""
        return self.code.builder.if_then(self.code.builder.icmp_signed(">", integer.held, LONG(0)))

    def loop(
        self, bounds: Sequence[Value | int], body: Callable[..., Any], carried: Sequence[Value] = ()
    ) -> list[Value]:
        """Emit a loop over ``bounds``, which is (start, end, step), and return the final ``carried``.

        The loop is ``for index in range(start, end, step): carried = body(index, *carried)``.
        """

        def llvm_body(*values: Any) -> list[Any]:
            results = body(*(Value(self.code, value) for value in values)) or ()
            return [result.held for result in results]

        limits = [bound.held if isinstance(bound, Value) else bound for bound in bounds]
        final_values = self.code.loop(limits, llvm_body, [value.held for value in carried])
        return [Value(self.code, value) for value in final_values]

    def tiles(
        self, total: int, size: int, body: Callable[..., Any], carried: Sequence[Value] = ()
    ) -> Sequence[Value]:
        """Emit ``body(first, count, *carried)`` for each tile of ``size`` items in ``total`` items.

        The last tile may be smaller. ``carried`` is passed along as in ``loop``.
        """
        # Full tiles go into a loop, unless there is only one tile. A remaining tile is emitted inline.
        num_in_loop = total - total % size if total > size else 0
        if num_in_loop:
            carried = self.loop(
                (0, num_in_loop, size), lambda first, *rest: body(first, size, *rest), carried
            )
        if num_in_loop < total:
            carried = body(Value(self.code, LONG(num_in_loop)), total - num_in_loop, *carried)
        return carried

    def across(self, width: Value, body: Callable[[Value, int], None]) -> None:
        """Emit ``body(offset in bytes, count)`` for a row's whole vectors, then for each remaining float."""
        vectors_end = width // LANES * (4 * LANES)
        self.loop((0, vectors_end, 4 * LANES), lambda offset: body(offset, LANES))
        self.loop((vectors_end, width * 4, 4), lambda offset: body(offset, 1))


def step_kernel(emit: Callable[..., None], **constants: Any) -> int:
    """Compile a kernel, and return its address.

    The kernel is a C function of (address of a ``STEP`` record, first, end, number of tokens).
    """
    return _compile(emit, tuple(constants.items()), machine_code.host())


@functools.cache
def _compile(emit: Callable[..., None], constants: tuple[tuple[str, Any], ...], processor: Processor) -> int:
    source = functools.partial(_emit_step, emit=emit, constants=constants)
    return ctypes.cast(machine_code.compile_function(source, processor), ctypes.c_void_p).value or 0


def _emit_step(
    code: Code, address: Any, first: Any, end: Any, num_tokens: Any, *, emit: Any, constants: Any
) -> None:
    emit(StepCode(code, address, num_tokens), Value(code, first), Value(code, end), **dict(constants))
