"""Matmuls with quantized weights that several threads share, a few rows at a time.

A matmul takes some ten microseconds, less than the interpreter needs to wake a thread. So helper threads wait
for work inside a Numba kernel, where they poll a shared array, the *board*:

    post a matmul ──► ticket: its number, unclaimed parts ──► take one, compute, count it as done

The posting thread takes parts as well, and all of them if no other thread helps. On a busy machine, a thread
that is not scheduled therefore delays only the part that it has taken. Helpers that find no work for a while
sleep until they are woken.

Deprecated: use ``tokenmill.kernels.cpu.panel_products``.
"""

import threading
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_numeric
from tokenmill.compat.numba_packed import BLOCK, Floats, PackedArrays, multiply
from tokenmill.kernels.cpu.atomics import add, load, matrix_at, nanoseconds, replace, sched_yield, store

MAX_WIDTH = 1 << 17
"""Maximum length of a weight's row. Each helper has scratch memory for two such rows."""
# Indices into the board, on cache lines of their own.
_TICKET = 0  # the matmul's number in the high 32 bits, and its unclaimed parts in the low 32 bits
_DONE = 8  # the number of finished parts
_AWAKE = 16  # the number of helpers that are polling
_JOB = 24  # the matmul's description: 8 integers, then 6 addresses
_CLOCK = 48  # scratch space for reading the clock
_UNCLAIMED_MASK = (1 << 32) - 1
"""Mask of the bits of the ticket that count the unclaimed parts."""
_PART_PRODUCTS = 1 << 16
"""Multiplications in one part of a matmul, which take a few microseconds."""
_SPINS = 2_000
"""Polls of a waiting thread before it begins to yield its processor."""
_YIELDS = 5_000
"""Further polls of a helper before it sleeps; together they take about 2 ms."""
_MAX_WAIT = 300_000
"""Maximum wait for another thread's last part, in nanoseconds.

No part takes this long, unless its thread has lost its processor.
"""
_MIN_PAUSE = 100
"""Matmuls to compute without helpers after too long a wait: half a token of a small model."""
_MAX_PAUSE = 3_200
"""The longest such pause. The pause doubles whenever the wait is soon too long again."""
Board = npt.NDArray[np.int64]


@compiled_numeric
def take_parts(board: Board, pair: Floats) -> int:
    """Compute parts of the posted matmul until none is left, and return how many this thread took.

    ``pair`` is this thread's scratch memory for two rows of floats.
    """
    num_taken = 0
    bytes_ = pair.view(np.uint8)
    while True:
        ticket = load(board, _TICKET)
        part = (ticket & _UNCLAIMED_MASK) - 1
        if part < 0:
            return num_taken
        if not replace(board, _TICKET, ticket, ticket - 1):
            continue
        # The matmul's description on the board cannot change until this part is done.
        kind, num_rows, num_blocks, row_bytes, num_lows, num_inputs, width, rows_per_part = board[
            _JOB : _JOB + 8
        ]
        addresses = board[_JOB + 8 : _JOB + 14]
        packed = PackedArrays(
            kind,
            matrix_at(addresses[0], num_rows, row_bytes, bytes_),
            matrix_at(addresses[1], num_rows, num_blocks, pair),
            matrix_at(addresses[2], num_rows, num_lows, pair),
            matrix_at(addresses[3], 256, 2, pair),
        )
        inputs = matrix_at(addresses[4], num_inputs, width, pair)
        outputs = matrix_at(addresses[5], num_inputs, num_rows, pair)
        first_row = part * rows_per_part
        multiply(packed, inputs, outputs, pair, first_row, min(first_row + rows_per_part, num_rows))
        add(board, _DONE, 1)
        num_taken += 1


@compiled_numeric
def share(board: Board, packed: PackedArrays, inputs: Floats, outputs: Floats, pair: Floats) -> int:
    """Post a matmul, take parts of it, and wait for the parts that other threads took.

    Returns:
        The number of helpers that were awake; -1 if the wait for one of them exceeded ``_MAX_WAIT``.
    """
    num_rows, row_bytes = packed.values.shape
    num_inputs, width = inputs.shape
    rows_per_part = max(_PART_PRODUCTS // (num_inputs * width), 1)
    rows_per_part += rows_per_part % 2  # rows are multiplied by twos
    num_parts = (num_rows + rows_per_part - 1) // rows_per_part
    # Describe the matmul on the board, in the order in which ``take_parts`` reads it.
    job = board[_JOB : _JOB + 14]
    job[0], job[1], job[2], job[3] = packed.kind, num_rows, packed.scales.shape[1], row_bytes
    job[4], job[5], job[6], job[7] = packed.lows.shape[1], num_inputs, width, rows_per_part
    job[8], job[9] = packed.values.ctypes.data, packed.scales.ctypes.data
    job[10], job[11] = packed.lows.ctypes.data, packed.pairs.ctypes.data
    job[12], job[13] = inputs.ctypes.data, outputs.ctypes.data
    store(board, _DONE, 0)
    # Post the ticket last, because helpers start as soon as it has unclaimed parts.
    number = (load(board, _TICKET) >> 32) + 1
    store(board, _TICKET, (number & _UNCLAIMED_MASK >> 1) << 32 | num_parts)
    take_parts(board, pair)
    # Wait for the parts that helpers are still computing.
    started = nanoseconds(board, _CLOCK)
    num_polls = 0
    while load(board, _DONE) < num_parts:
        num_polls += 1
        if num_polls > _SPINS:
            sched_yield()
    if nanoseconds(board, _CLOCK) - started > _MAX_WAIT:
        return -1
    num_awake: int = load(board, _AWAKE)
    return num_awake


@compiled_numeric
def help_out(board: Board, pair: Floats) -> None:
    """Take parts of the posted matmuls, and return once none has been posted for a while."""
    add(board, _AWAKE, 1)
    num_polls = 0
    while num_polls < _SPINS + _YIELDS:
        num_polls += 1
        if load(board, _TICKET) & _UNCLAIMED_MASK:
            take_parts(board, pair)
            num_polls = 0
        elif num_polls > _SPINS:
            sched_yield()
    add(board, _AWAKE, -1)


class Helpers:
    """Helper threads that compute parts of matmuls.

    Args:
        number: the number of helper threads, not counting the threads that call ``multiply``.
    """

    def __init__(self, number: int) -> None:
        self._board = np.zeros(64, np.int64)
        self._scratch_rows = _scratch_rows()
        self._board_lock = threading.Lock()
        self._pause_remaining = 0
        self._next_pause = _MIN_PAUSE
        self._calls = [threading.Event() for _ in range(number)]
        for wake_event in self._calls:
            threading.Thread(target=self._serve, args=[wake_event], name="products", daemon=True).start()

    def multiply(self, packed: PackedArrays, inputs: Floats, outputs: Floats) -> bool:
        """Multiply inputs [T, K] by a weight, into outputs [T, N].

        Returns:
            False if nothing was done: another matmul is under way, the rows are longer than ``MAX_WIDTH``, or
            the helpers pause because other programs need the processors.
        """
        if self._pause_remaining:
            self._pause_remaining -= 1
            return False
        if packed.scales.shape[1] * BLOCK > MAX_WIDTH or not self._board_lock.acquire(blocking=False):
            return False
        try:
            num_awake = share(self._board, packed, inputs, outputs, self._scratch_rows)
            self._next_pause = max(self._next_pause - 1, _MIN_PAUSE)
            # If a helper was too slow, pause the helpers, and double the length of the next pause.
            if num_awake < 0:
                self._pause_remaining = self._next_pause
                self._next_pause = min(2 * self._next_pause, _MAX_PAUSE)
            elif num_awake < len(self._calls):
                for wake_event in self._calls:
                    wake_event.set()
        finally:
            self._board_lock.release()
        return True

    def _serve(self, call: threading.Event) -> None:
        pair = _scratch_rows()
        while call.wait():
            call.clear()
            help_out(self._board, pair)


def _scratch_rows() -> Any:
    return np.empty((2, MAX_WIDTH), np.float32)
