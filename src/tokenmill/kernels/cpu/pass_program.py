"""A whole forward pass on a CPU as one compiled call, shared by threads.

    steps ──divided──▶ parts, in order ──▶ each thread takes the next part whose inputs are ready

A product takes some ten microseconds, less than the interpreter needs to start a thread, so threads are
started once a pass and synchronise on two counters. No thread waits for another to start: on a busy machine
the caller does all parts. Results do not depend on the number of threads.
"""

import ctypes
import functools
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
from torch import Tensor

from tokenmill.kernels.cpu import machine_code, pass_steps
from tokenmill.kernels.cpu.atomics import add, load, replace, sched_yield
from tokenmill.kernels.cpu.float_products import UNIT_ROWS, float_kernel
from tokenmill.kernels.cpu.numba_ops import Floats, Places
from tokenmill.kernels.cpu.panel_products import as_panels
from tokenmill.kernels.cpu.panels import BLOCK_COLUMNS, PANEL_ROWS, PanelWeight
from tokenmill.kernels.cpu.product_code import ProductKernel, product_kernel
from tokenmill.kernels.cpu.tile_code import TILE_KEYS
from tokenmill.kernels.packed_products import PackedWeight
from tokenmill.native import compiled_lean

__all__: list[str] = []

_PRODUCT, _NORM, _GATE, _KEEP, _ATTEND, _ROUND, _INTEGER_PRODUCT = range(7)
_TAKEN, _DONE = 0, 1
_SPINS = 20_000
"""Polls before a waiting thread yields its processor."""
_PART_PRODUCTS = 1 << 20
"""Multiplications in a part of a large step."""
_MAX_PARTS = 16
"""Parts of a step for each thread."""


class Program:
    """Steps over buffers [max tokens, …] at fixed addresses; contiguous float32, but for weight matrices."""

    def __init__(self) -> None:
        self._steps = np.zeros(0, pass_steps.STEP)
        self._fields: list[dict[str, Any]] = []  # they keep the tensors alive
        self._parts: dict[tuple[int, int], Places] = {}
        self._group = 0
        self._rounded: dict[tuple[int, int], Tensor] = {}
        # compiled now, by a pass without steps: compiling forks, so no other thread may be in Numba
        zeros, floats = np.zeros(2, np.int64), np.zeros((1, 1, 1), np.float32)
        _work(self._steps, np.zeros((0, 4), np.int64), zeros, zeros, zeros, floats, floats[0])

    def multiply(
        self,
        inputs: Tensor,
        weight: Tensor | PackedWeight | PanelWeight,
        outputs: Tensor,
        added: Tensor | None = None,
    ) -> None:
        """Add the step outputs = inputs Wᵀ + added, which is a bias [N] or rows as the outputs."""
        fields: dict[str, Any] = {"outputs": outputs, "width": inputs.shape[1], "size": outputs.shape[1]}
        if added is not None:
            fields |= {"added": added, "added_stride": added[0].nbytes if added.dim() == 2 else 0}
        weight = as_panels(weight) if isinstance(weight, PackedWeight) else weight
        if isinstance(weight, PanelWeight):
            stored = torch.from_numpy(weight.data.view(np.uint8))
            self._add_rounded(inputs, product_kernel(weight.format), weight=stored, **fields)
        elif (
            weight.dtype == torch.bfloat16
            and machine_code.host().has("avx512bf16")
            and not weight.shape[1] % BLOCK_COLUMNS
        ):
            self._add_rounded(inputs, product_kernel(None), weight=weight, **fields)
        else:
            weight = weight if weight.dtype == torch.bfloat16 else weight.float()
            kernel = float_kernel(weight.element_size(), machine_code.host())
            self._add(_PRODUCT, code=_address(kernel), inputs=inputs, weight=weight, **fields)

    def _add_rounded(self, inputs: Tensor, kernel: ProductKernel, **fields: Any) -> None:
        """Add a product, after the rounding of its inputs unless the last product has them."""
        num_tokens, width = inputs.shape
        stride, key = kernel.stride(width), (inputs.data_ptr(), _address(kernel.round))
        if key not in self._rounded:
            self._rounded[key] = torch.empty(num_tokens, stride, dtype=torch.uint8)
        rounded = self._rounded[key]
        if not self._fields or self._fields[-1]["inputs"] is not rounded:
            self._add(_ROUND, code=key[1], inputs=inputs, outputs=rounded, width=width, stride=stride)
        self._add(_INTEGER_PRODUCT, code=_address(kernel.multiply), inputs=rounded, stride=stride, **fields)

    def normalise(self, inputs: Tensor, weight: Tensor, eps: float, outputs: Tensor) -> None:
        """Add an RMS norm of every run of as many numbers as the weight has."""
        sizes = {"width": len(weight), "size": inputs.shape[1] // len(weight)}
        self._add(_NORM, inputs=inputs, outputs=outputs, weight=weight, eps=eps, **sizes)

    def gate(self, gate: Tensor, up: Tensor) -> None:
        """Add SiLU(gate) · up, in the place of the gate."""
        self._add(_GATE, inputs=up, outputs=gate, width=gate.shape[1])

    def attend(self, heads: Sequence[Tensor], memory: Sequence[Tensor], outputs: Tensor) -> None:
        """Add rotation and attention of queries, keys and values, with a memory [slots, KVH, D] of both."""
        _, size, width = memory[0].shape
        group = heads[0].shape[1] // heads[1].shape[1]
        self._group, sizes = max(self._group, group), {"size": size, "width": width, "group": group}
        fields = dict(
            zip(("inputs", "new_keys", "new_values", "keys", "values"), (*heads, *memory), strict=True)
        )
        for operation in (_KEEP, _ATTEND):
            self._add(operation, outputs=outputs, item_bytes=memory[0].element_size(), **sizes, **fields)

    def _add(self, operation: int, **fields: Any) -> None:
        assert not self._parts, "the program has run"
        assert all(each.is_contiguous() for each in fields.values() if isinstance(each, Tensor))
        self._fields.append({"operation": operation, **fields})

    def run(
        self,
        num_tokens: int,
        seen: Sequence[Places] = (),
        turns: Floats | None = None,
        *,
        cache_only: bool = False,
    ) -> None:
        """Do all steps for the first rows of the buffers, in as many threads as torch uses.

        Args:
            num_tokens: T.
            seen: slots that each token attends to, its own last.
            turns: [T, 2, D / 2], cosines and sines of the tokens.
            cache_only: stop when the last keys and values are stored.
        """
        num_threads = torch.get_num_threads()
        if not self._parts:
            rows = [[each.get(name, 0) for name in pass_steps.STEP.names or ()] for each in self._fields]
            records = [tuple(v.data_ptr() if isinstance(v, Tensor) else v for v in row) for row in rows]
            self._steps = np.array(records, pass_steps.STEP)
        if (num_tokens, num_threads) not in self._parts:
            self._parts[num_tokens, num_threads] = self._divided(num_tokens, num_threads)
        bounds, lengths = np.zeros(num_tokens + 1, np.int64), [len(each) for each in seen] or [0]
        bounds[1:] = np.cumsum(lengths)
        tokens = (
            bounds,
            np.concatenate(seen) if seen else bounds,
            np.empty((0, 2, 0), np.float32) if turns is None else turns,
        )
        size = max(self._group, 1) * (max(lengths) + TILE_KEYS)
        scratch = torch.empty(num_threads, 1, size + -size % 16, dtype=torch.float32).numpy()  # it is aligned
        parts, counters = self._parts[num_tokens, num_threads], np.zeros(2, np.int64)
        if cache_only:
            parts = parts[parts[:, 0] <= np.flatnonzero(self._steps["operation"] == _KEEP)[-1]]
        try:
            for own in scratch[1:]:
                _threads(num_threads - 1).submit(_work, self._steps, parts, counters, *tokens, own)
        finally:  # even after Ctrl-C no thread may be left at work on the buffers
            _work(self._steps, parts, counters, *tokens, scratch[0])

    def _divided(self, num_tokens: int, num_threads: int) -> Places:
        """Parts [P, 4]: step, first unit, end, and the number of parts that must be done before."""
        parts: list[tuple[int, int, int, int]] = []
        needs, shared = 0, None
        for number, step in enumerate(self._fields):
            units, count, is_product = num_tokens, 1, step["operation"] in (_PRODUCT, _INTEGER_PRODUCT)
            if is_product:
                units = -(-step["size"] // (UNIT_ROWS if step["operation"] == _PRODUCT else PANEL_ROWS))
                count = num_tokens * step["size"] * step["width"] // (_PART_PRODUCTS * num_threads)
            elif step["operation"] == _ATTEND:
                units, count = num_tokens * step["size"], _MAX_PARTS
            if not is_product or step["inputs"] is not shared:  # products of one input need not wait
                needs = len(parts)
            shared = step["inputs"] if is_product else None
            count = min(units, num_threads * min(max(count, 1), _MAX_PARTS))
            parts += [(number, units * n // count, units * (n + 1) // count, needs) for n in range(count)]
        return np.array(parts, np.int64)


@compiled_lean
def _work(
    steps: Any, parts: Places, counters: Places, bounds: Places, slots: Places, turns: Floats, scratch: Floats
) -> None:
    """Take parts until all are done."""
    num_polls = 0
    while True:
        done, part = load(counters, _DONE), load(counters, _TAKEN)
        if done == len(parts):
            return
        if part < len(parts) and parts[part, 3] <= done and replace(counters, _TAKEN, part, part + 1):
            _do(steps[parts[part, 0]], parts[part, 1], parts[part, 2], bounds, slots, turns, scratch)
            add(counters, _DONE, 1)
            num_polls = 0
        num_polls += 1
        if num_polls > _SPINS:
            sched_yield()


@compiled_lean
def _do(
    step: Any, first: int, end: int, bounds: Places, slots: Places, turns: Floats, scratch: Floats
) -> None:
    num_tokens = len(bounds) - 1
    if step.operation in (_PRODUCT, _INTEGER_PRODUCT):
        pass_steps.multiply(step, first, end, num_tokens, scratch)
    elif step.operation == _ROUND:
        for token in range(first, end):
            pass_steps.round_inputs(step, token, scratch)
    elif step.operation == _NORM:
        pass_steps.normalise(step, first, end, scratch)
    elif step.operation == _GATE:
        pass_steps.gate(step, first, end, scratch)
    elif step.operation == _KEEP:
        for token in range(first, end):
            pass_steps.rotate_and_keep(step, token, slots[bounds[token + 1] - 1], turns[token])
    else:
        for unit in range(first, end):  # head by head: tokens of a prompt find its keys in the cache
            head, token = divmod(unit, num_tokens)
            pass_steps.attend(step, token, head, slots[bounds[token] : bounds[token + 1]], scratch)


def _address(function: Any) -> int:
    return ctypes.cast(function, ctypes.c_void_p).value or 0


@functools.cache
def _threads(number: int) -> ThreadPoolExecutor:
    """Threads that share passes; a process that is forked has none of them, and starts its own."""
    os.register_at_fork(after_in_child=_threads.cache_clear)
    return ThreadPoolExecutor(number, thread_name_prefix="pass")
