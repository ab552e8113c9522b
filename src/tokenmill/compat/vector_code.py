"""Dot products written as LLVM vector instructions, for the CPU kernels of ``numba_packed``.

An auto-vectorised loop over quantized values takes several times as long, because it adds up the SIMD lanes
after every block of weights. These Numba intrinsics add up the lanes only once per row. LLVM maps the vectors
to the registers of the processor.

Deprecated: use ``tokenmill.kernels.cpu.product_code``.
"""

from collections.abc import Callable, Sequence
from typing import Any

from tokenmill.base.extras import optional

_PURPOSE = "packed weights on a CPU"
types = optional("numba.core.types", _PURPOSE)
ir = optional("llvmlite.ir", _PURPOSE)
cgutils = optional("numba.core.cgutils", _PURPOSE)
intrinsic: Callable[[Callable[..., Any]], Callable[..., Any]] = optional(
    "numba.extending", _PURPOSE
).intrinsic

LANES = 16
_STEPS = 4
"""The number of vectors in one block of weights, which shares one scale."""
_FLOAT = ir.FloatType()
_FLOATS = ir.VectorType(_FLOAT, LANES)
_BYTES = ir.VectorType(ir.IntType(8), LANES)
_FUSED = ("contract",)
"""The fast-math flag that lets LLVM fuse a multiplication and an addition."""


@intrinsic
def dot_int8(context: Any, values: Any, scales: Any, inputs: Any, num_blocks: Any) -> Any:
    """Return the dot product of a row of int8 weights, scaled block by block, with float inputs."""

    def add(builder: Any, pointers: Sequence[Any], block: Any, sums: Sequence[Any]) -> list[Any]:
        integers, scale, numbers = pointers
        block_sum = _zeros()
        for step in range(_STEPS):
            offset = _vector_offset(builder, block, _STEPS, step)
            weights = builder.sitofp(_load(builder, integers, offset, _BYTES), _FLOATS)
            block_sum = _fused(builder, weights, _load(builder, numbers, offset, _FLOATS), block_sum)
        return [_fused(builder, block_sum, _broadcast(builder, scale, block), sums[0])]

    return types.float32(values, scales, inputs, num_blocks), _generator(1, add)


@intrinsic
def dot_int4(context: Any, values: Any, scales: Any, inputs: Any, num_blocks: Any) -> Any:
    """Return the dot product of a row of int4 weights, scaled block by block, with float inputs.

    Each byte holds two unsigned weights. Its low four bits belong to the first half of the block, and its
    high four bits to the second half.
    """

    def add(builder: Any, pointers: Sequence[Any], block: Any, sums: Sequence[Any]) -> list[Any]:
        integers, scale, numbers = pointers
        block_sum = _zeros()
        for step in range(_STEPS // 2):
            nibble_pairs = _load(builder, integers, _vector_offset(builder, block, _STEPS // 2, step), _BYTES)
            halves = builder.and_(nibble_pairs, _all_bytes(15)), builder.lshr(nibble_pairs, _all_bytes(4))
            for half, integer in enumerate(halves):
                offset = _vector_offset(builder, block, _STEPS, step + half * _STEPS // 2)
                weights = builder.uitofp(integer, _FLOATS)
                block_sum = _fused(builder, weights, _load(builder, numbers, offset, _FLOATS), block_sum)
        return [_fused(builder, block_sum, _broadcast(builder, scale, block), sums[0])]

    return types.float32(values, scales, inputs, num_blocks), _generator(1, add)


@intrinsic
def dots(context: Any, rows: Any, inputs: Any, num_steps: Any) -> Any:
    """Return the eight dot products of two rows with four input arrays.

    Each product covers ``num_steps`` vectors of ``LANES`` floats.
    """

    def add(builder: Any, pointers: Sequence[Any], step: Any, sums: Sequence[Any]) -> list[Any]:
        offset = _vector_offset(builder, step, 1, 0)
        loaded = [_load(builder, pointer, offset, _FLOATS) for pointer in pointers]
        pairs = [(row, numbers) for row in loaded[:2] for numbers in loaded[2:]]
        return [_fused(builder, *pair, before) for pair, before in zip(pairs, sums, strict=True)]

    result = types.UniTuple(types.float32, 8)
    return result(rows, inputs, num_steps), _generator(8, add)


def _generator(num_sums: int, add: Callable[..., list[Any]]) -> Callable[..., Any]:
    """Return a code generator for a loop that accumulates vectors and then sums the lanes of each.

    The intrinsic's last argument is the number of iterations. Its other arguments are arrays or tuples of
    arrays.

    Args:
        num_sums: the number of accumulator vectors.
        add: emits the loop's body and returns the new accumulators. It gets the IR builder, the arrays'
            pointers, the loop index and the current accumulators.
    """

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointers = [
            context.make_array(kind)(context, builder, value).data
            for given, argument in zip(signature.args[:-1], arguments[:-1], strict=True)
            for kind, value in _arrays_of(builder, given, argument)
        ]
        sums = [cgutils.alloca_once_value(builder, _zeros()) for _ in range(num_sums)]
        with cgutils.for_range(builder, arguments[-1]) as loop:
            after = add(builder, pointers, loop.index, [builder.load(place) for place in sums])
            for value, place in zip(after, sums, strict=True):
                builder.store(value, place)
        # After the loop, sum the lanes of each accumulator. "reassoc" lets LLVM add them in any order.
        kind = ir.FunctionType(_FLOAT, [_FLOAT, _FLOATS])
        reduce = cgutils.get_or_insert_function(builder.module, kind, f"llvm.vector.reduce.fadd.v{LANES}f32")
        zero = ir.Constant(_FLOAT, 0.0)
        totals = [builder.call(reduce, [zero, builder.load(place)], fastmath=("reassoc",)) for place in sums]
        return totals[0] if num_sums == 1 else context.make_tuple(builder, signature.return_type, totals)

    return generate


def _arrays_of(builder: Any, kind: Any, value: Any) -> list[tuple[Any, Any]]:
    """Return the type and value of each array of an argument, which may be a tuple of arrays."""
    if isinstance(kind, types.BaseTuple):
        return list(zip(kind.types, cgutils.unpack_tuple(builder, value), strict=True))
    return [(kind, value)]


def _zeros() -> Any:
    return ir.Constant(_FLOATS, [0.0] * LANES)


def _all_bytes(value: int) -> Any:
    return ir.Constant(_BYTES, [value] * LANES)


def _vector_offset(builder: Any, index: Any, num_vectors: int, step: int) -> Any:
    """Return the array offset of vector ``step`` in group ``index``, with ``num_vectors`` per group."""
    first = builder.mul(index, ir.Constant(index.type, num_vectors * LANES))
    return builder.add(first, ir.Constant(index.type, step * LANES))


def _load(builder: Any, pointer: Any, place: Any, kind: Any) -> Any:
    """Load consecutive items of an array as one vector."""
    return builder.load(builder.bitcast(builder.gep(pointer, [place]), kind.as_pointer()), align=1)


def _broadcast(builder: Any, pointer: Any, place: Any) -> Any:
    """Broadcast one number of an array to all lanes."""
    number = builder.load(builder.gep(pointer, [place]))
    first = builder.insert_element(_zeros(), number, ir.Constant(ir.IntType(32), 0))
    mask = ir.Constant(ir.VectorType(ir.IntType(32), LANES), [0] * LANES)
    return builder.shuffle_vector(first, _zeros(), mask)


def _fused(builder: Any, one: Any, two: Any, added: Any) -> Any:
    """Emit ``one * two + added`` so that LLVM may turn it into a fused multiply-add."""
    return builder.fadd(builder.fmul(one, two, flags=_FUSED), added, flags=_FUSED)
