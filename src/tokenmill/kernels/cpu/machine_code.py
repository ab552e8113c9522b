"""Building blocks for CPU kernels that are written in LLVM IR and compiled on first use.

The other ``*_code`` modules write a kernel as a Python function that emits instructions through ``Code``.
``compile_function`` turns it into a C function for this processor, and caches the object code in
``jit.model_cache``.

The standard vector has 16 lanes of 32 bits on every processor, and LLVM splits it among narrower registers.
Dot products and a few other operations use specific x86 instructions (Intel's Software Developer's Manual,
volume 2). Each also has a form in plain arithmetic for other processors.
"""

import ctypes
import functools
import inspect
from collections.abc import Callable, Iterable, Sequence
from dataclasses import astuple, dataclass, is_dataclass
from typing import Any

import numpy as np

from tokenmill.base.extras import optional
from tokenmill.base.internals import require_internal
from tokenmill.base.jit.activity import COMPILING, report_activity
from tokenmill.base.jit.model_cache import CacheEntry

_PURPOSE = "decoding on a CPU"
_ir = optional("llvmlite.ir", _PURPOSE)
_llvm = optional("llvmlite.binding", _PURPOSE)
_config = optional("numba", _PURPOSE).config
_host_features = require_internal("numba.core.codegen.get_host_cpu_features", _PURPOSE)
_compiler = require_internal("numba.core.compiler_lock.global_compiler_lock", _PURPOSE)

LANES = 16
vector: Callable[[Any, int], Any] = _ir.VectorType
BYTE, WORD, INT, LONG = (_ir.IntType(bits) for bits in (8, 16, 32, 64))
FLOAT = _ir.FloatType()
DOUBLE = _ir.DoubleType()
FLOATS = vector(FLOAT, LANES)
INTS = vector(INT, LANES)
_LINE_BYTES = 64
_engines: list[Any] = []
"""The JIT engines, which are kept alive because they own the machine code."""


@dataclass(frozen=True)
class Processor:
    """The target processor, which determines the instructions that the code may use."""

    name: str
    """The processor's name in LLVM, such as znver4."""
    features: str
    """The processor's features in LLVM's notation, such as +avx2,-avx512f."""

    def has(self, feature: str) -> bool:
        """Return whether the processor has a feature, such as avx2."""
        return f"+{feature}" in self.features.split(",")

    @property
    def lanes(self) -> int:
        """Number of 32-bit lanes in a vector register."""
        return 16 if self.has("avx512bw") else 8

    @property
    def has_vnni(self) -> bool:
        """Whether the processor has VNNI, which multiplies and accumulates integers in one instruction."""
        return self.has("avx512vnni" if self.lanes == 16 else "avxvnni")


@functools.cache
def host() -> Processor:
    """Return this machine's processor, unless NUMBA_CPU_NAME and NUMBA_CPU_FEATURES override it."""
    name = _config.CPU_NAME
    features = _config.CPU_FEATURES
    return Processor(
        _llvm.get_host_cpu_name() if name is None else name,
        _host_features() if features is None else features,
    )


class Code:
    """A wrapper of llvmlite's IR builder, with operations on addresses and vectors.

    Its methods emit instructions. The values that they take and return are LLVM values.
    """

    def __init__(self, builder: Any, processor: Processor) -> None:
        self.builder = builder
        self.processor = processor

    def at(self, address: Any, index: Any, stride: Any = 1) -> Any:
        """Return a pointer to address + index · stride, in bytes."""
        if address.type == LONG:
            address = self.builder.inttoptr(address, BYTE.as_pointer())
        return self.builder.gep(address, [self.builder.mul(_long(index), _long(stride))])

    def load(self, pointer: Any, kind: Any) -> Any:
        """Load a value of the type ``kind`` from a pointer with any alignment."""
        return self.builder.load(self.builder.bitcast(pointer, kind.as_pointer()), align=1)

    def store(self, pointer: Any, value: Any) -> None:
        """Store a value through a pointer with any alignment."""
        self.builder.store(value, self.builder.bitcast(pointer, value.type.as_pointer()), align=1)

    def stack(self, num_bytes: int) -> Any:
        """Allocate stack memory that is aligned to a cache line and lasts until the kernel returns."""
        with self.builder.goto_entry_block():
            memory = self.builder.alloca(BYTE, num_bytes)
        memory.align = _LINE_BYTES
        return memory

    def call(self, name: str, result: Any, *arguments: Any) -> Any:
        """Call an LLVM intrinsic whose return type is ``result``."""
        module = self.builder.module
        function_type = _ir.FunctionType(result, [argument.type for argument in arguments])
        return self.builder.call(
            module.globals.get(name) or _ir.Function(module, function_type, name), arguments
        )

    def prefetch(self, pointer: Any, num_lines: int) -> None:
        """Prefetch ``num_lines`` cache lines. The address need not be valid."""
        for line in range(num_lines):
            line_pointer = self.at(pointer, line, _LINE_BYTES)
            # The three constants mean: for reading, keep in all cache levels, data cache.
            self.call("llvm.prefetch.p0", _ir.VoidType(), line_pointer, INT(0), INT(3), INT(1))

    def least(self, one: Any, two: Any) -> Any:
        """Return the smaller of two signed integers."""
        return self.call("llvm.smin.i64", LONG, _long(one), _long(two))

    def loop(self, bounds: Sequence[Any], body: Callable[..., Any], carried: Sequence[Any] = ()) -> list[Any]:
        """Emit a loop over ``bounds``, which is (start, end, step), and return the final ``carried``.

        The loop is ``for index in range(start, end, step): carried = body(index, *carried)``.
        """
        builder = self.builder
        start, end, step = map(_long, bounds)
        entry_block = builder.block
        test_block, body_block, exit_block = (builder.append_basic_block() for _ in range(3))
        builder.branch(test_block)
        builder.position_at_end(test_block)
        # One phi node for the index, and one for each carried value.
        initial_values = (start, *carried)
        nodes = [builder.phi(value.type) for value in initial_values]
        index, *values = nodes
        builder.cbranch(builder.icmp_signed("<", index, end), body_block, exit_block)
        builder.position_at_end(body_block)
        next_carried = list(body(index, *values) or ())
        next_index = builder.add(index, step)
        for node, initial, following in zip(nodes, initial_values, (next_index, *next_carried), strict=True):
            node.add_incoming(initial, entry_block)
            node.add_incoming(following, builder.block)
        builder.branch(test_block)
        builder.position_at_end(exit_block)
        return values

    def shuffle(self, one: Any, two: Any, lanes: Sequence[int]) -> Any:
        """Build a vector from the given ``lanes`` of the concatenation of two vectors."""
        return self.builder.shuffle_vector(one, two, vector(INT, len(lanes))(list(lanes)))

    def repeated(self, value: Any, count: int = LANES) -> Any:
        """Broadcast one number to a vector of ``count`` lanes."""
        first = self.builder.insert_element(vector(value.type, count)(None), value, INT(0))
        return self.shuffle(first, first, [0] * count)

    def fused(self, one: Any, two: Any, added: Any) -> Any:
        """Return one · two + added for float32 vectors, as a fused multiply-add where available."""
        return self.call(f"llvm.fmuladd.v{one.type.count}f32", one.type, one, two, added)

    def load_float16(self, pointer: Any) -> Any:
        """Load a vector of finite float16 values, and convert them to float32."""
        builder = self.builder
        if self.processor.has("f16c"):
            return builder.fpext(self.load(pointer, vector(_ir.HalfType(), LANES)), FLOATS)
        # Move the sign, exponent and mantissa to their float32 places. The factor 2^112 corrects the
        # exponent's bias.
        bits = builder.shl(builder.sext(self.load(pointer, vector(WORD, LANES)), INTS), INTS(13))
        return builder.fmul(builder.bitcast(builder.and_(bits, INTS(0x8FFFE000)), FLOATS), FLOATS(2.0**112))

    def round_to_bfloat16(self, floats: Any) -> Any:
        """Round floats to bfloat16, with ties to even, and return their bits. A quiet NaN stays a NaN."""
        builder = self.builder
        integers = vector(INT, floats.type.count)
        bits = builder.bitcast(floats, integers)
        # Add just under half of the last kept bit, plus one if that bit is set, so that ties go to even.
        rounding_bias = builder.add(
            builder.and_(builder.lshr(bits, integers(16)), integers(1)), integers(0x7FFF)
        )
        rounded = builder.select(
            builder.fcmp_unordered("uno", floats, floats), bits, builder.add(bits, rounding_bias)
        )
        return builder.trunc(builder.lshr(rounded, integers(16)), vector(WORD, integers.count))

    def look_up(self, table: Sequence[float], places: Any) -> Any:
        """Return ``table[place]`` for each lane of ``places``, from a table of 16 floats."""
        builder = self.builder
        if not self.processor.has("avx2"):
            # Without a permute instruction, halve the candidates once for each bit of the index.
            candidates = list(map(FLOATS, table))
            for bit in (1, 2, 4, 8):
                is_set = builder.icmp_signed("!=", builder.and_(places, INTS(bit)), INTS(0))
                candidates = [
                    builder.select(is_set, *pair)
                    for pair in zip(candidates[1::2], candidates[::2], strict=True)
                ]
            return candidates[0]
        tables = FLOATS([*table[:8]] * 2), FLOATS([*table[8:]] * 2)
        low, high = (self._by_register("avx2.permps", FLOAT, [half, places], 8) for half in tables)
        return builder.select(builder.icmp_signed(">", places, INTS(7)), high, low)

    def lane_sums(self, four: Sequence[Any]) -> Any:
        """Sum the lanes of each of four vectors, and return the four totals as one vector."""
        lanes = four[0].type.count
        even = [start + lane for start in range(0, lanes, 4) for lane in (0, 2, lanes, lanes + 2)]

        def add_neighbours(one: Any, two: Any) -> Any:
            """Add adjacent lanes. Each group of four lanes gets two sums of ``one`` and two of ``two``."""
            odd = [lane + 1 for lane in even]
            return self.builder.fadd(self.shuffle(one, two, even), self.shuffle(one, two, odd))

        # After two rounds, each group of four lanes holds one partial sum of each of the four vectors.
        partial_sums = add_neighbours(add_neighbours(*four[:2]), add_neighbours(*four[2:]))
        groups = [
            self.shuffle(partial_sums, partial_sums, range(start, start + 4)) for start in range(0, lanes, 4)
        ]
        return functools.reduce(self.builder.fadd, groups)

    def dot_products(
        self, codes: Iterable[Any], inputs: Sequence[Any], steps: range, bits: int, item: Any
    ) -> list[Any]:
        """Multiply unsigned weight codes by each input's signed integers, and sum exactly, lane by lane.

        Args:
            codes: one vector for each step. Each lane holds four bytes or two 16-bit words.
            inputs: the addresses of the inputs. A step reads 32 bits of each input, and uses them in all
                lanes.
            steps: the index of those 32 bits for each step.
            bits: the number of bits of a code, which limits how many byte products fit in a 16-bit sum.
            item: the type of the integers, ``BYTE`` or ``WORD``.

        Returns:
            One vector of 32-bit sums for each input.
        """
        builder = self.builder
        lanes = self.processor.lanes
        items = vector(item, LANES * 32 // item.width)
        instruction = "vpdpbusd" if item is BYTE else "vpdpwssd"
        vnni_intrinsic = f"avx512.{instruction}.{32 * lanes}"
        words = vector(WORD, 2 * LANES)
        sums = [INTS(None)] * len(inputs)
        word_sums = [words(None)] * len(inputs)
        steps_and_inputs = (
            (step, step_codes, index)
            for step, step_codes in zip(steps, codes, strict=True)
            for index in range(len(inputs))
        )
        for step, step_codes, index in steps_and_inputs:
            step_inputs = self.repeated(self.load(self.at(inputs[index], step, 4), INT))
            if self.processor.has_vnni:
                operands = [sums[index], step_codes, step_inputs]
                sums[index] = self._by_register(vnni_intrinsic, INT, operands, lanes)
                continue
            products = self.multiply_pairs(
                builder.bitcast(step_codes, items), builder.bitcast(step_inputs, items)
            )
            if item is BYTE:
                # Add up byte products in 16-bit words while they cannot overflow, then widen them to 32 bits.
                word_sums[index] = self.pinned(builder.add(word_sums[index], products))
                steps_per_widening = 1 << (7 - bits)
                must_widen = (step + 1) % steps_per_widening == 0 or step == steps[-1]
                if not must_widen:
                    continue
                products = self.multiply_pairs(word_sums[index], words(1))
                word_sums[index] = words(None)
            sums[index] = self.pinned(builder.add(sums[index], products))
        return sums

    def multiply_pairs(self, one: Any, two: Any) -> Any:
        """Multiply two integer vectors, and add adjacent products into elements of twice the width.

        The elements are 16-bit words or bytes. Bytes must be below 128 in ``one``, and are signed in ``two``.
        """
        is_words = one.type.element == WORD
        result_item = INT if is_words else WORD
        lanes = self.processor.lanes
        if self.processor.has("avx2"):
            avx2_name = "avx2.pmadd.wd" if is_words else "avx2.pmadd.ub.sw"
            avx512_name = "avx512.pmaddw.d.512" if is_words else "avx512.pmaddubs.w.512"
            return self._by_register(
                avx512_name if lanes == 16 else avx2_name, result_item, [one, two], lanes
            )
        wide_type = vector(result_item, one.type.count)
        products = self.builder.mul(self.builder.sext(one, wide_type), self.builder.sext(two, wide_type))
        even, odd = (self.shuffle(products, products, range(start, wide_type.count, 2)) for start in (0, 1))
        return self.builder.add(even, odd)

    def add_bfloat16_products(self, sums: Any, one: Any, two: Any) -> Any:
        """Add the two bfloat16 products in each lane of ``one`` and ``two`` to that lane of ``sums``.

        This is the instruction VDPBF16PS, which adds the product of the upper halves first.
        """
        builder = self.builder
        if self.processor.has("avx512bf16"):
            return self.call("llvm.x86.avx512bf16.dpbf16ps.512", FLOATS, sums, one, two)
        # A mask turns the upper bfloat16 of a lane into a float32, and a shift does so for the lower one.
        for extract, operand in ((builder.and_, INTS(0xFFFF0000)), (builder.shl, INTS(16))):
            first, second = (builder.bitcast(extract(pairs, operand), FLOATS) for pairs in (one, two))
            sums = self.fused(first, second, sums)
        return sums

    def pinned(self, value: Any) -> Any:
        """Force LLVM to compute a sum at this point, by passing it through empty inline assembly.

        LLVM would otherwise postpone half of a tile's sums, and spill their operands to memory.
        """
        if not self.processor.has("avx2"):
            return value
        register_count = value.type.count * self.processor.lanes // LANES
        register_type = vector(value.type.element, register_count)
        registers = []
        for start in range(0, value.type.count, register_count):
            register = self.shuffle(value, value, range(start, start + register_count))
            registers.append(
                self.builder.asm(
                    _ir.FunctionType(register_type, [register_type]), "", "=v,0", [register], True
                )
            )
        return (
            registers[0]
            if len(registers) == 1
            else self.shuffle(registers[0], registers[1], range(2 * register_count))
        )

    def _by_register(self, name: str, item: Any, arguments: Sequence[Any], lanes: int) -> Any:
        """Call an x86 intrinsic once for each register that its arguments fill, and join the results.

        ``item`` is the element type of the result, and ``lanes`` is the register's size in 32-bit lanes.
        """
        num_registers = arguments[-1].type.element.width * arguments[-1].type.count // (32 * lanes)
        result_type = vector(item, 32 * lanes // getattr(item, "width", 32))
        results = []
        for index in range(num_registers):
            registers = []
            for argument in arguments:
                size = argument.type.count // num_registers
                registers.append(self.shuffle(argument, argument, range(index * size, (index + 1) * size)))
            results.append(self.call(f"llvm.x86.{name}", result_type, *registers))
        return (
            results[0]
            if num_registers == 1
            else self.shuffle(results[0], results[1], range(2 * result_type.count))
        )


def compile_function(emit: Callable[..., None], processor: Processor) -> Any:
    """Compile ``emit(code, *integers)`` to a C function that takes 64-bit integers and releases the GIL."""
    with _compiler:  # LLVM's context is shared with Numba
        code = _load_object(emit, processor)
        engine = _llvm.create_mcjit_compiler(_llvm.parse_assembly(""), _machine(processor))
        engine.add_object_file(_llvm.ObjectFileRef.from_data(code))
        engine.finalize_object()
        _engines.append((engine, code))
        address = engine.get_function_address("kernel")
    return ctypes.CFUNCTYPE(None, *[ctypes.c_int64] * _num_arguments(emit))(address)


def _load_object(emit: Callable[..., None], processor: Processor) -> bytes:
    """Return the object code of a kernel from the cache, or compile it and add it to the cache."""
    target = processor, _llvm.get_process_triple(), _llvm.llvm_version_info
    try:
        entry = CacheEntry("code", (_describe(emit), target), ("kernels",))
    except TypeError:  # ``emit`` cannot be turned into a cache key, so it is compiled without the cache
        entry = None
    cached = entry.read() if entry else None
    if cached:
        return cached[1]["object"].tobytes()
    report_activity(COMPILING)
    module, machine = _module(emit, processor)
    code: bytes = machine.emit_object(module)
    if entry:
        entry.write(None, {"object": np.frombuffer(code, np.uint8)})
    return code


def _describe(value: Any) -> Any:
    """Return plain values that identify a function of this package, for use in a cache key.

    They include the values that the function has captured, but not its source.

    Raises:
        TypeError: the function is from another package, or holds a value that cannot be described.
    """
    if isinstance(value, functools.partial):
        return _describe((value.func, value.args, sorted(value.keywords.items())))
    if inspect.isfunction(value) and value.__globals__.get("__package__") == __package__:
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        captured = cells, value.__defaults__, sorted((value.__kwdefaults__ or {}).items())
        return value.__module__, value.__qualname__, value.__code__.co_firstlineno, _describe(captured)
    if is_dataclass(value) and not isinstance(value, type):
        return _describe(astuple(value))
    if isinstance(value, tuple | list):
        return [_describe(item) for item in value]
    if value is None or isinstance(value, int | float | str):
        return value
    raise TypeError(f"cannot use {value!r} in the cache key of a kernel")


def assembly(emit: Callable[..., None], processor: Processor) -> str:
    """Return the assembly text of a kernel. ``processor`` need not be this machine's."""
    with _compiler:
        module, machine = _module(emit, processor)
        return str(machine.emit_assembly(module))


def _module(emit: Callable[..., None], processor: Processor) -> tuple[Any, Any]:
    """Return the verified LLVM module that holds a kernel, and its target machine."""
    module = _ir.Module()
    function_type = _ir.FunctionType(_ir.VoidType(), [LONG] * _num_arguments(emit))
    function = _ir.Function(module, function_type, "kernel")
    entry = function.append_basic_block()
    body = function.append_basic_block()
    _ir.IRBuilder(entry).branch(body)
    builder = _ir.IRBuilder(body)
    emit(Code(builder, processor), *function.args)
    builder.ret_void()
    machine = _machine(processor)
    module.triple = machine.triple
    module.data_layout = str(machine.target_data)  # includes the symbol mangling, which differs on macOS
    parsed = _llvm.parse_assembly(str(module))
    parsed.verify()
    return parsed, machine


def _machine(processor: Processor) -> Any:
    _llvm.initialize_native_target()
    _llvm.initialize_native_asmprinter()
    target = _llvm.Target.from_triple(_llvm.get_process_triple())
    return target.create_target_machine(cpu=processor.name, features=processor.features, opt=2, jit=True)


def _num_arguments(emit: Callable[..., None]) -> int:
    """Return the number of positional parameters of ``emit``, not counting the first, ``code``."""
    parameters = inspect.signature(emit).parameters.values()
    return sum(parameter.kind is parameter.POSITIONAL_OR_KEYWORD for parameter in parameters) - 1


def _long(value: Any) -> Any:
    return LONG(value) if isinstance(value, int) else value
