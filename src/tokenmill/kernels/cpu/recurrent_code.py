"""Code generators for the CPU kernels of recurrent layers, which process tokens one after the other.

``pass_program`` compiles them, and ``step_code`` explains the form of a kernel. Mamba-2 (arXiv:2405.21060)
and Gated DeltaNet (arXiv:2412.06464) update each head's state S [K, V] in the same way:

    Δ = softplus(time step + bias)      S ← exp(rate Δ) S      S ← S + k uᵀ      output = qᵀ S

Mamba-2 uses u = Δ v, and adds skip · v to the output. The delta rule uses u = sigmoid(b) (v - kᵀ S).

The operand ``states`` holds, for each token, the address of its sequence's recurrent state. A step's own part
of that state starts at the byte offset ``state``.
"""

import functools

from tokenmill.kernels.cpu.step_code import StepCode, Value

UNIT_CHANNELS = 64  # channels per unit of work of the convolution


def convolve(step: StepCode, first: Value, end: Value, *, size: int) -> None:
    """Emit the kernel that applies a causal convolution and SiLU in place.

    ``size`` is the number of taps. ``weight`` is [size + 1, width], with the bias as its last row. The state
    [size - 1, width] holds the most recent inputs.
    """
    row_bytes = step["width"] * 4
    start = first * UNIT_CHANNELS

    def one_token(token: Value) -> None:
        state = step["states"].integer(token) + step["state"]
        # The addresses of the inputs that the taps read: the earlier ones in the state, and then the token's
        # own.
        rows = [*(state + row_bytes * tap for tap in range(size - 1)), step["inputs"] + token * row_bytes]

        def one_vector(offset: Value, count: int) -> None:
            offset += start * 4
            inputs = [(row + offset).floats(count) for row in rows]
            *weights, total = (  # the sum starts with the bias
                (step["weight"] + row_bytes * tap + offset).floats(count) for tap in range(size + 1)
            )
            for value, weight in zip(inputs, weights, strict=True):
                total = value.times_plus(weight, total)
            # Shift the state by one input, and overwrite the token's input with its output.
            for row, new_value in zip(rows, [*inputs[1:], total * total.sigmoid()], strict=True):
                (row + offset).store(new_value)

        step.across((end * UNIT_CHANNELS).at_most(step["width"]) - start, one_vector)

    step.loop((0, step.num_tokens, 1), one_token)


def scan(step: StepCode, first: Value, end: Value, *, key_dim: int, value_dim: int, is_delta: bool) -> None:
    """Emit the kernel that updates the states of the heads ``first`` to ``end``, token by token.

    There are ``size`` heads, and each ``group`` of them shares its queries (``inputs``) and keys. ``weight``
    [size, 3] holds each head's rate, bias and skip. ``time_steps`` and b (``added``) are [T, size].
    """

    def one_token(head: Value, token: Value) -> None:
        row = token * step["size"] + head
        rate, bias, skip = ((step["weight"] + (head * 3 + column) * 4).floats() for column in range(3))
        time_step = _softplus((step["time_steps"] + row * 4).floats() + bias)
        decay = (rate * time_step).exp()
        strength = (step["added"] + row * 4).floats().sigmoid() if is_delta else time_step
        queries, keys = (step[name] + row // step["group"] * (4 * key_dim) for name in ("inputs", "new_keys"))
        state = step["states"].integer(token) + step["state"] + head * (4 * key_dim * value_dim)

        def some_columns(column: Value, count: int) -> None:
            tile = state + column * (4 * key_dim)  # the state is stored tile by tile, each [K, count]
            offset = (row * value_dim + column) * 4
            value = (step["new_values"] + offset).floats(count)
            key_offsets = (0, 4 * key_dim, 4)  # the bounds of a loop over the key's dims, in bytes

            def fetch_next_tile(key_offset: Value, *, is_last_loop: bool) -> None:
                """Prefetch a piece of the state's next tile.

                The delta rule has two loops over a tile. Each prefetches one half, so that memory is never
                idle.
                """
                share = count // 2 if is_delta else count
                start = 2 * count - share if is_last_loop else count
                (tile + key_offset * share + 4 * key_dim * start).prefetch(4 * share)

            def add_key_times_state(key_offset: Value, total: Value) -> list[Value]:
                fetch_next_tile(key_offset, is_last_loop=False)
                state_row = (tile + key_offset * count).floats(count)
                return [state_row.times_plus((keys + key_offset).floats(), total)]

            # Compute u, the value that is written into the state.
            u = value
            if is_delta:
                [recalled] = step.loop(key_offsets, add_key_times_state, [step.constant(0.0, count)])
                u -= recalled * decay
            u *= strength

            # Update the state row by row, and add up the output qᵀ S in the same loop.
            def update_row(key_offset: Value, total: Value) -> list[Value]:
                row_address = tile + key_offset * count
                fetch_next_tile(key_offset, is_last_loop=True)
                new_row = u.times_plus((keys + key_offset).floats(), row_address.floats(count) * decay)
                row_address.store(new_row)
                return [new_row.times_plus((queries + key_offset).floats(), total)]

            output_address = step["outputs"] + offset
            [output] = step.loop(key_offsets, update_row, [value * skip])
            output_address.store(output)

        step.tiles(value_dim, 4 * step.code.processor.lanes, some_columns)

    step.loop(
        (first, end, 1), lambda head: step.loop((0, step.num_tokens, 1), functools.partial(one_token, head))
    )


def _softplus(x: Value) -> Value:
    """Return softplus(x) = max(x, 0) + log(1 + p), with p = exp(-|x|).

    The logarithm is computed from the series of 2 artanh(p / (2 + p)).
    """
    power = (x.call("fabs") * -1.0).exp()
    ratio = power / (power + 2.0)
    return (ratio * ratio).polynomial([2 / n for n in range(1, 16, 2)]).times_plus(ratio, x.at_least(0.0))
