"""A whole forward pass on a CPU as a list of compiled steps, which threads run without Python.

``inference.generation.cpu_steps`` builds a ``Program`` once, by adding the model's steps (matmuls, norms,
attention), and runs it for every pass. Each step consists of *units* of work, such as tiles of rows, and a
*part* is a range of units that one thread takes:

    steps ──split──▶ parts, in order ──▶ each thread takes the next part whose inputs are ready

A matmul takes about ten microseconds, which is less than the interpreter needs to start a thread. So threads
are started once per pass, and synchronise on two atomic counters: parts taken and parts done. No thread waits
for another to start, so on a busy machine the calling thread does all the parts. The results do not depend on
the number of threads.
"""

import ctypes
import functools
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from tokenmill.base.jit import compiled_lean
from tokenmill.kernels.cpu import attention_code, machine_code, recurrent_code, row_code
from tokenmill.kernels.cpu.atomics import add, call_kernel, load, replace, sched_yield
from tokenmill.kernels.cpu.float_products import UNIT_ROWS, float_kernel
from tokenmill.kernels.cpu.numba_ops import Floats, Places
from tokenmill.kernels.cpu.panel_products import as_panels
from tokenmill.kernels.cpu.panels import BLOCK_COLUMNS, PANEL_ROWS, PanelWeight
from tokenmill.kernels.cpu.product_code import ProductKernel, product_kernel
from tokenmill.kernels.cpu.step_code import STEP, TOKEN_FIELDS, step_kernel
from tokenmill.kernels.packed_products import PackedWeight

# The kinds of step, which determine how a step is split into parts.
_PRODUCT, _ROUND, _INTEGER_PRODUCT, _ROWS, _ATTEND, _MERGE, _CONVOLVE, _SCAN = range(8)
# Indices of the two counters that the threads share.
_TAKEN = 0
_DONE = 1
_SPINS = 20_000
"""Number of polls after which a waiting thread starts to yield its processor."""
_PART_PRODUCTS = 1 << 20
"""Approximate number of multiplications in each part of a large matmul."""
_MAX_PARTS = 16
"""Maximum number of parts (ranges of work that one thread takes) of one step, per thread."""
_MAX_CACHED_SPLITS = 32
"""Maximum number of cached results of splitting the steps among threads.

A server needs hundreds of different splits over time, and with many threads each takes megabytes.
"""
_NO_WINDOW = 1 << 40  # a sliding window that is larger than any context


@dataclass(frozen=True, kw_only=True)
class AttentionOptions:
    """Options for the attention of one transformer block."""

    factor: float = 1.0
    """Factor by which the scores are multiplied, in addition to 1 / √D."""
    window: int = 0
    """Maximum number of keys that a token sees, including its own. 0 means no limit."""
    soft_cap: float = 0.0
    sinks: Tensor | None = None
    """[N]: the attention sinks, that is, each head's score for an extra key that has no value."""
    query_turns: int = 0
    """First column of the queries' RoPE cosines and sines in the ``turns`` argument of ``Program.run``."""
    key_turns: int = 0
    """First column of the keys' RoPE cosines and sines in ``turns``."""


class Program:
    """A forward pass as a list of steps, which read and write buffers at fixed addresses.

    The buffers are [max tokens, …], and contiguous float32. Weight matrices may have other formats. Steps
    cannot be added after the first call of ``run``.
    """

    def __init__(self, *, may_round_to_bfloat16: bool = True) -> None:
        self._may_round_to_bfloat16 = may_round_to_bfloat16
        self.state_size = 0
        """Number of floats of recurrent state per sequence. A new sequence's state is all zeros."""
        self._steps = np.zeros(0, STEP)
        self._fields: list[dict[str, Any]] = []  # each step's operands, which keeps their tensors alive
        self._parts: dict[tuple[int, int, int], Places] = {}  # cached results of ``_split_into_parts``
        self._rounded: dict[tuple[int, int], Tensor] = {}  # buffers for the rounded inputs of matmuls
        # Python callbacks, each with the number of steps that run before it.
        self._calls: list[tuple[int, Callable[[int], None]]] = []
        self._num_cache_steps = 0  # number of steps up to the last one that writes a KV cache or a state
        self._tokens = np.zeros(len(TOKEN_FIELDS), np.int64)  # the operands that change from pass to pass
        self._partial_bytes = 0  # size of attention's partial results, per token and segment
        self._partials = torch.empty(0, dtype=torch.uint8)
        # Compile ``_work`` now, by running it without steps. Compiling forks, so it must happen while no
        # other thread is inside Numba.
        _work(self._steps, np.zeros((0, 4), np.int64), np.zeros(2, np.int64), 0)

    def multiply(
        self,
        inputs: Tensor,
        weight: Tensor | PackedWeight | PanelWeight,
        outputs: Tensor,
        added: Tensor | None = None,
    ) -> None:
        """Add the step outputs = inputs Wᵀ + added.

        ``added`` is a bias [N], or has one row per token like the outputs.
        """
        fields: dict[str, Any] = {"outputs": outputs, "width": inputs.shape[1], "size": outputs.shape[1]}
        if added is not None:
            fields |= {"added": added, "added_stride": added[0].nbytes if added.dim() == 2 else 0}
        weight = as_panels(weight) if isinstance(weight, PackedWeight) else weight
        if isinstance(weight, PanelWeight):
            stored = torch.from_numpy(weight.data.view(np.uint8))
            self._add_rounded(inputs, product_kernel(weight.format), weight=stored, **fields)
        elif self._can_multiply_in_bfloat16(weight):
            self._add_rounded(inputs, product_kernel(None), weight=weight, **fields)
        else:
            weight = weight if weight.dtype == torch.bfloat16 else weight.float()
            kernel = float_kernel(weight.element_size(), machine_code.host())
            self._add(_PRODUCT, code=_address(kernel), inputs=inputs, weight=weight, **fields)

    def _can_multiply_in_bfloat16(self, weight: Tensor) -> bool:
        """Return whether to round the inputs to bfloat16, and use the processor's bfloat16 dot product."""
        return (
            weight.dtype == torch.bfloat16
            and self._may_round_to_bfloat16
            and machine_code.host().has("avx512bf16")
            and weight.shape[1] % BLOCK_COLUMNS == 0
        )

    def _add_rounded(self, inputs: Tensor, kernel: ProductKernel, **fields: Any) -> None:
        """Add a step that rounds the inputs for ``kernel``, and then the matmul.

        The rounding is skipped if the previous step is a matmul that used the same rounded inputs.
        """
        num_tokens, width = inputs.shape
        stride = kernel.stride(width)
        round_code = _address(kernel.round)
        key = (inputs.data_ptr(), round_code)
        if key not in self._rounded:
            self._rounded[key] = torch.empty(num_tokens, stride, dtype=torch.uint8)
        rounded = self._rounded[key]
        if not self._fields or self._fields[-1]["inputs"] is not rounded:
            self._add(_ROUND, code=round_code, inputs=inputs, outputs=rounded, width=width, stride=stride)
        self._add(_INTEGER_PRODUCT, code=_address(kernel.multiply), inputs=rounded, stride=stride, **fields)

    def normalise(
        self, inputs: Tensor, weight: Tensor, eps: float, outputs: Tensor, bias: Tensor | None = None
    ) -> None:
        """Add an RMSNorm step, or a LayerNorm step if there is a bias.

        Each group of W consecutive values is normalised separately. ``weight`` and ``bias`` are [W] or
        [groups, W].
        """
        width = weight.shape[-1]
        code = step_kernel(row_code.normalise, is_layer_norm=bias is not None)
        sizes = {
            "width": width,
            "size": inputs.shape[1] // width,
            "row_bytes": 4 * width * (weight.dim() - 1),  # 0 if all groups share one weight
        }
        self._add(
            _ROWS, code=code, inputs=inputs, outputs=outputs, weight=weight, added=bias, eps=eps, **sizes
        )

    def apply(
        self,
        function: str,
        inputs: Tensor,
        outputs: Tensor,
        *,
        factor: float = 1.0,
        times: Tensor | None = None,
        added: Tensor | None = None,
    ) -> None:
        """Add the step outputs = function(inputs) · times + added, for one of ``row_code.FUNCTIONS``.

        ``inputs``, ``times`` and ``added`` may be views [max tokens, rows, width] whose rows are evenly
        spaced.
        """
        rows_per_token = inputs.shape[1] if inputs.dim() == 3 else 1
        code = step_kernel(
            row_code.apply, function=function, multiplies=times is not None, adds=added is not None
        )
        # Each tensor has its own field for the distance between its rows, in bytes.
        tensor_by_field = {"stride": inputs, "row_bytes": times, "added_stride": added}
        sizes = {
            name: 4 * tensor.stride(0) // rows_per_token
            for name, tensor in tensor_by_field.items()
            if tensor is not None
        }
        sizes |= {"size": rows_per_token, "width": inputs.shape[-1]}
        self._add(
            _ROWS,
            code=code,
            inputs=inputs,
            outputs=outputs,
            weight=times,
            added=added,
            factor=factor,
            **sizes,
        )

    def gate(self, gate: Tensor, up: Tensor) -> None:
        """Add a step that overwrites ``gate`` with SiLU(gate) · up."""
        self.apply("silu", gate, gate, times=up)

    def attend(
        self,
        heads: Sequence[Tensor],
        memory: Sequence[Tensor],
        outputs: Tensor,
        options: AttentionOptions | None = None,
    ) -> None:
        """Add the steps of attention: RoPE and the KV cache update, attention by segments, and the merge.

        ``heads`` holds the queries, keys and values. If it holds only queries, an earlier step must have
        stored the keys and values. ``memory`` is the KV cache: keys and values, each [slots, KVH, D].
        """
        options = options or AttentionOptions()
        keys, values = memory
        assert keys.stride() == values.stride()
        _, num_kv_heads, head_dim = keys.shape
        group = heads[0].shape[1] // (num_kv_heads * head_dim)
        item_bytes = keys.element_size()
        partial_bytes = num_kv_heads * group * attention_code.partial_bytes(head_dim)
        self._partial_bytes = max(self._partial_bytes, partial_bytes)
        window = options.window or _NO_WINDOW
        query_fields = {"inputs": heads[0], "size": num_kv_heads, "group": group, "window": window}
        cache_fields = {"keys": keys, "values": values, **query_fields}
        cache_fields |= {"stride": keys.stride(0) * item_bytes, "head_stride": keys.stride(1) * item_bytes}

        # 1. Apply RoPE, and store the new keys and values if there are any.
        new_fields = dict(zip(("new_keys", "new_values"), heads[1:], strict=False))
        rope_fields = {"query_turns": 4 * options.query_turns, "key_turns": 4 * options.key_turns}
        code = step_kernel(attention_code.rotate_and_keep, width=head_dim, item_bytes=item_bytes)
        scale = options.factor * head_dim**-0.5
        self._add(_ROWS, code=code, factor=scale, **cache_fields, **new_fields, **rope_fields)
        if new_fields:
            self._num_cache_steps = len(self._fields)

        # 2. Attend to each segment of keys.
        code = step_kernel(
            attention_code.attend,
            width=head_dim,
            group=group,
            item_bytes=item_bytes,
            is_capped=options.soft_cap > 0,
        )
        self._add(_ATTEND, code=code, factor=options.soft_cap, **cache_fields)

        # 3. Merge the segments' results.
        code = step_kernel(attention_code.merge, width=head_dim, has_sinks=options.sinks is not None)
        self._add(_MERGE, code=code, outputs=outputs, weight=options.sinks, **query_fields)

    def convolve(self, inputs: Tensor, weight: Tensor) -> None:
        """Add a step that applies a causal convolution and SiLU in place.

        ``weight`` is [taps + 1, channels], and its last row is the bias.
        """
        num_taps = len(weight) - 1
        width = inputs.shape[1]
        code = step_kernel(recurrent_code.convolve, size=num_taps)
        self._add_recurrent(
            _CONVOLVE, (num_taps - 1) * width, code=code, inputs=inputs, weight=weight, width=width
        )

    def scan(self, heads: Sequence[Tensor], constants: Tensor, key_dim: int, outputs: Tensor) -> None:
        """Add a step of ``recurrent_code.scan``, for Mamba-2 or the gated delta rule.

        ``heads`` holds the queries, keys, values and time steps. The delta rule has a fifth tensor, b.
        """
        fields = dict(zip(("inputs", "new_keys", "new_values", "time_steps", "added"), heads, strict=False))
        num_heads = len(constants)
        width = outputs.shape[1]
        code = step_kernel(
            recurrent_code.scan, key_dim=key_dim, value_dim=width // num_heads, is_delta="added" in fields
        )
        sizes = {"size": num_heads, "group": num_heads * key_dim // heads[0].shape[1]}
        self._add_recurrent(
            _SCAN, key_dim * width, code=code, weight=constants, outputs=outputs, **sizes, **fields
        )

    def call(self, function: Callable[[int], None]) -> None:
        """Add a point at which the threads stop and the calling thread runs ``function(num_tokens)``."""
        self._calls.append((len(self._fields), function))

    def _add_recurrent(self, operation: int, state_size: int, **fields: Any) -> None:
        """Add a recurrent step, and reserve ``state_size`` floats for it in each sequence's state."""
        self._add(operation, state=4 * self.state_size, **fields)
        self.state_size += state_size + -state_size % 16  # round up to whole cache lines
        self._num_cache_steps = len(self._fields)

    def _add(self, operation: int, **fields: Any) -> None:
        assert not self._parts, "cannot add a step after the program has run"
        self._fields.append({"operation": operation, **fields})

    def run(
        self,
        num_tokens: int,
        seen: Sequence[Places] = (),
        turns: Floats | None = None,
        *,
        cache_only: bool = False,
        states: Sequence[Tensor] = (),
    ) -> None:
        """Run the steps on the first ``num_tokens`` rows of the buffers, with torch's number of threads.

        Args:
            num_tokens: the number of tokens, T.
            seen: for each token, the KV cache slots that it attends to, ending with its own.
            turns: [T, 2, columns], the tokens' RoPE cosines and sines. A head uses D / 2 columns.
            cache_only: whether to stop as soon as the last keys, values and recurrent states are stored.
            states: for each token, the ``state_size`` floats of its sequence, which are updated in place.
        """
        assert len(states) == num_tokens or not self.state_size
        num_threads = torch.get_num_threads()
        if not self._parts:  # this is the first run
            self._steps = self._build_records()

        # The kernels get only addresses, so ``token_fields`` must keep the arrays alive until the pass ends.
        token_fields = self._describe_tokens(seen, turns, states)
        values = (token_fields.get(name, 0) for name in TOKEN_FIELDS)
        self._tokens[:] = [value if isinstance(value, int) else value.ctypes.data for value in values]

        # Split the steps into parts, unless a split for these sizes is cached. Evict the oldest split.
        sizes = num_tokens, num_threads, token_fields.get("max_segments", 1)
        if sizes not in self._parts:
            if len(self._parts) == _MAX_CACHED_SPLITS:
                del self._parts[next(iter(self._parts))]
            self._parts[sizes] = self._split_into_parts(*sizes)

        # Run the steps, and pause for each Python callback.
        end_step = self._num_cache_steps if cache_only else len(self._steps)
        first_step = 0
        for pause_step, function in self._calls:
            if pause_step <= end_step:
                self._run_steps(self._parts[sizes], (first_step, pause_step), num_tokens, num_threads)
                function(num_tokens)
                first_step = pause_step
        self._run_steps(self._parts[sizes], (first_step, end_step), num_tokens, num_threads)

    def _build_records(self) -> Any:
        """Convert the steps' operands to ``STEP`` records, replacing each tensor by its address."""
        steps = np.zeros(len(self._fields), STEP)
        steps["tokens"] = self._tokens.ctypes.data
        columns = {name: steps[name] for name in STEP.names or ()}
        for index, fields in enumerate(self._fields):
            for name, value in fields.items():
                if isinstance(value, int | float):
                    columns[name][index] = value
                elif value is not None:
                    assert value.is_contiguous() or (value.dim() == 3 and value.stride(2) == 1)
                    columns[name][index] = value.data_ptr()
        return steps

    def _describe_tokens(
        self, seen: Sequence[Places], turns: Floats | None, states: Sequence[Tensor]
    ) -> dict[str, Any]:
        """Return the ``TOKEN_FIELDS`` of a pass, as numbers and arrays."""
        fields: dict[str, Any] = {"states": np.array([state.data_ptr() for state in states], np.int64)}
        if not self._partial_bytes:  # the program has no attention step
            return fields
        assert turns is not None
        lengths = [0, *map(len, seen)]
        # Round up to a power of two, so that a growing sequence seldom needs a new split into parts.
        max_segments = 1 << ((max(lengths) - 1) // attention_code.SEGMENT_KEYS).bit_length()
        num_bytes = len(seen) * max_segments * self._partial_bytes
        if self._partials.numel() < num_bytes:
            self._partials = torch.empty(num_bytes, dtype=torch.uint8)
        return fields | {
            "bounds": np.cumsum(lengths, dtype=np.int64),
            "slots": np.concatenate([*seen, np.full(attention_code.SPARE_SLOTS, seen[-1][-1], np.int64)]),
            "longest": max(lengths),
            "max_segments": max_segments,
            "partials": self._partials.data_ptr(),
            "turns": np.ascontiguousarray(turns, np.float32),
            "turn_bytes": 4 * turns.shape[2],
        }

    def _run_steps(self, parts: Places, steps: tuple[int, int], num_tokens: int, num_threads: int) -> None:
        """Run the parts of a range of steps on ``num_threads`` threads, including the calling thread."""
        first_part, end_part = parts[:, 0].searchsorted(steps)
        counters = np.array([first_part, first_part], np.int64)  # all earlier parts count as taken and done
        arguments = self._steps, parts[:end_part], counters, num_tokens
        try:
            for _ in range(num_threads - 1):
                _threads(num_threads - 1).submit(_work, *arguments)
        finally:  # even after Ctrl-C, no thread may still be working on the buffers
            _work(*arguments)

    def _split_into_parts(self, num_tokens: int, num_threads: int, max_segments: int) -> Places:
        """Split all steps into parts, and return them as an array [P, 4].

        The columns are the step, the first unit, the end unit, and the number of parts that must be done
        before this part may start.
        """
        step_entries = []
        num_parts = 0
        num_required = 0
        previous_inputs: Any = None
        for index, step in enumerate(self._fields):
            # A step waits for all earlier parts, but consecutive matmuls of the same inputs may overlap.
            is_product = step["operation"] in (_PRODUCT, _INTEGER_PRODUCT)
            if not is_product or step["inputs"] is not previous_inputs:
                num_required = num_parts
            previous_inputs = step["inputs"] if is_product else None

            parts_per_thread = 1
            if is_product:
                parts_per_thread = num_tokens * step["size"] * step["width"] // (_PART_PRODUCTS * num_threads)
            elif step["operation"] == _ATTEND:
                parts_per_thread = _MAX_PARTS
            num_units = _count_units(step, num_tokens, max_segments)
            num_step_parts = min(num_units, num_threads * min(max(parts_per_thread, 1), _MAX_PARTS))
            step_entries.append((num_step_parts, index, num_units, num_parts, num_required))
            num_parts += num_step_parts

        # Repeat each step's entry once per part, and divide the step's units evenly among its parts.
        table = np.array(step_entries, np.int64).reshape(-1, 5).T
        part_counts, step_indices, unit_counts, first_parts, required_counts = table.repeat(table[0], axis=1)
        indices_in_step = np.arange(num_parts) - first_parts
        first_units = unit_counts * indices_in_step // part_counts
        end_units = unit_counts * (indices_in_step + 1) // part_counts
        return np.stack([step_indices, first_units, end_units, required_counts], axis=1)


def _count_units(step: dict[str, Any], num_tokens: int, max_segments: int) -> int:
    """Return the number of units of work in a step, as its kernel counts them."""
    operation = step["operation"]
    num_units = num_tokens
    if operation == _PRODUCT:
        num_units = -(-step["size"] // UNIT_ROWS)
    elif operation == _INTEGER_PRODUCT:
        num_units = -(-step["size"] // PANEL_ROWS)
    elif operation == _ATTEND:
        num_units = num_tokens * step["size"] * max_segments
    elif operation == _MERGE:
        num_units = num_tokens * step["size"]
    elif operation == _CONVOLVE:
        num_units = -(-step["width"] // recurrent_code.UNIT_CHANNELS)
    elif operation == _SCAN:
        num_units = step["size"]
    return num_units


@compiled_lean
def _work(steps: Any, parts: Places, counters: Places, num_tokens: int) -> None:
    """Claim and run parts of steps in order until all are done. Every thread of a pass runs this loop.

    A row of ``parts`` is (step, first unit, end unit, number of parts that must be done before it starts).
    """
    num_polls = 0
    while True:
        num_done = load(counters, _DONE)
        part = load(counters, _TAKEN)
        if num_done == len(parts):
            return
        # The compare-and-swap ensures that only one thread gets the part.
        if part < len(parts) and parts[part, 3] <= num_done and replace(counters, _TAKEN, part, part + 1):
            step = steps[parts[part, 0]]
            call_kernel(step, step.code, parts[part, 1], parts[part, 2], num_tokens)
            add(counters, _DONE, 1)
            num_polls = 0
        num_polls += 1
        if num_polls > _SPINS:
            sched_yield()


def _address(function: Any) -> int:
    return ctypes.cast(function, ctypes.c_void_p).value or 0


@functools.cache
def _threads(number: int) -> ThreadPoolExecutor:
    """Return a pool of ``number`` threads. A forked child has none of them, so it creates a new pool."""
    os.register_at_fork(after_in_child=_threads.cache_clear)
    return ThreadPoolExecutor(number, thread_name_prefix="pass")
