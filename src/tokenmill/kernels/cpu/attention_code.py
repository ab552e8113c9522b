"""Code generators for CPU attention over a paged KV cache, split into segments as in Flash-Decoding.

``pass_program`` compiles the three kernels here and runs them in this order:

    rotate_and_keep ─▶ attend (a partial result for each segment of keys) ─▶ merge

The functions do not compute anything themselves. They emit LLVM instructions, as ``step_code`` explains. Each
kernel handles the units of work from ``first`` to ``end``, and reads its operands from ``step[name]``.
Addresses are in bytes, hence the many factors of 4 for float32. ``item_bytes`` is the size of a number in the
KV cache.

A segment is a range of up to ``SEGMENT_KEYS`` keys. With segments, threads share the work evenly even for a
single token, and the tokens of a prompt find a segment in the processor's cache. Segments start at the first
key that a token sees and are merged in order. So a token's result depends neither on the other tokens nor on
the number of threads.

Shapes: T tokens, KVH (``size``) KV heads, G (``group``) query heads per KV head, D (``width``) head_dim, S
segments of the longest context. Token t sees the cache slots ``slots[bounds[t] : bounds[t + 1]]``, or the
last ``window`` of them. In the KV cache, slots are ``stride`` bytes apart and heads are ``head_stride`` bytes
apart.
"""

import functools
import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill.kernels.cpu.machine_code import LANES
from tokenmill.kernels.cpu.step_code import StepCode, Value

SEGMENT_KEYS = 256
_BLOCK_KEYS = 16
"""Number of keys whose values stay in the L1 cache while all heads sum them.

It is one page of the KV cache, whose slots are adjacent.
"""
_AHEAD_KEYS = 32
"""Prefetch distance for keys and values, in slots. The hardware prefetcher stops at the end of a page."""
SPARE_SLOTS = _AHEAD_KEYS + LANES
"""Number of valid slots that must follow the last token's, because tiles and prefetches overrun."""
_SCORE_BYTES = 4 * (SEGMENT_KEYS + 2 * LANES)  # one head's scores for a segment, with padding


def partial_bytes(width: int) -> int:
    """Return the size in bytes of one head's partial result for one segment.

    It holds the weighted sum of values [D], the largest score, the sum of the softmax weights, and padding.
    """
    return 4 * (width + LANES)


def rotate_and_keep(step: StepCode, first: Value, end: Value, *, width: int, item_bytes: int) -> None:
    """Emit the kernel that applies RoPE and writes the new keys and values to the KV cache.

    A unit of work is one token. The queries are rotated in place, and multiplied by ``factor``. The operand
    ``turns`` is the RoPE table. It has one row of cosines and one of sines per token, each ``turn_bytes``
    long. Queries read these rows from the offset ``query_turns``, and keys from ``key_turns``. If
    ``new_keys`` is 0, nothing is written to the cache.
    """
    half = width // 2

    def rotate_head(
        source: Value, target: Value, table: Value, factor: Value | float, target_bytes: int
    ) -> None:
        def one_vector(dim: Value, count: int) -> None:
            low, high = ((source + (dim + start) * 4).floats(count) * factor for start in (0, half))
            cos = (table + dim * 4).floats(count)
            sin = (table + step["turn_bytes"] + dim * 4).floats(count)
            (target + dim * target_bytes).store(low * cos - high * sin, target_bytes)
            (target + (dim + half) * target_bytes).store(high * cos + low * sin, target_bytes)

        step.tiles(half, LANES, one_vector)

    def one_token(token: Value) -> None:
        table = step["turns"] + token * step["turn_bytes"] * 2
        # The last slot that a token sees is its own.
        slot = step["slots"].integer(step["bounds"].integer(token + 1) - 1)
        query_bytes = step["size"] * step["group"] * (4 * width)
        queries = step["inputs"] + token * query_bytes

        def rotate_query(query: Value) -> None:
            rotate_head(query, query, table + step["query_turns"], step["factor"], 4)

        def cache_key_and_value(head: Value) -> None:
            new_offset = (token * step["size"] + head) * (4 * width)
            cache_offset = slot * step["stride"] + head * step["head_stride"]
            new_key = step["new_keys"] + new_offset
            cached_key = step["keys"] + cache_offset
            rotate_head(new_key, cached_key, table + step["key_turns"], 1.0, item_bytes)

            def copy_value(dim: Value, count: int) -> None:
                values = (step["new_values"] + new_offset + dim * 4).floats(count)
                (step["values"] + cache_offset + dim * item_bytes).store(values, item_bytes)

            step.tiles(width, LANES, copy_value)

        step.loop((queries, queries + query_bytes, 4 * width), rotate_query)
        with step.if_positive(step["new_keys"]):
            step.loop((0, step["size"], 1), cache_key_and_value)

    step.loop((first, end, 1), one_token)


def attend(
    step: StepCode, first: Value, end: Value, *, width: int, group: int, item_bytes: int, is_capped: bool
) -> None:
    """Emit the kernel that writes the partial results [T, KVH, S, G] of attention.

    A unit of work is one element of [KVH, S, T]. ``first`` and ``end`` count units as if S were
    ``max_segments``, so that one split of the work among threads serves many passes. ``factor`` is the soft
    cap.
    """
    num_segments = _count_segments(step["longest"].at_most(step["window"]))
    scores = step.stack(group * _SCORE_BYTES)
    group_partial_bytes = group * partial_bytes(width)

    def one_unit(unit: Value) -> None:
        token = unit % step.num_tokens
        segment_index = unit // step.num_tokens % num_segments
        kv_head = unit // step.num_tokens // num_segments
        # The keys from the start of this segment on. A token with a short context may have none.
        num_keys_left = _count_keys(step, token) - segment_index * SEGMENT_KEYS
        row = token * step["size"] + kv_head
        with step.if_positive(num_keys_left):
            slots = step["slots"] + (step["bounds"].integer(token + 1) - num_keys_left) * 8
            partials = step["partials"] + (row * num_segments + segment_index) * group_partial_bytes
            num_keys = num_keys_left.at_most(SEGMENT_KEYS)
            segment = _Segment(step, width, group, item_bytes, slots, num_keys, scores, partials)
            queries = step["inputs"] + row * (4 * group * width)
            segment.score(queries, step["keys"] + kv_head * step["head_stride"])
            step.loop((0, group, 1), functools.partial(segment.exponentiate, is_capped=is_capped))
            segment.add_values(step["values"] + kv_head * step["head_stride"])

    first_unit, end_unit = (bound * num_segments // step["max_segments"] for bound in (first, end))
    step.loop((first_unit, end_unit, 1), one_unit)


@dataclass(frozen=True)
class _Segment:
    """Emits the attention of one token's G query heads to one segment of keys.

    The work is split into tiles that are small enough for their sums to stay in registers.
    """

    step: StepCode
    width: int
    group: int
    item_bytes: int
    slots: Value
    """The address of the segment's slot numbers, which are int64."""
    num_keys: Value
    scores: Value
    """The address of scratch memory, with ``_SCORE_BYTES`` for each head."""
    partials: Value
    """The address of the heads' partial results, as described in ``partial_bytes``."""

    @property
    def _lanes(self) -> int:
        return self.step.code.processor.lanes

    @property
    def _tile_heads(self) -> int:
        """Number of heads per tile, which share each load of a key or value.

        With four sums per head, three heads fill the 16 registers of AVX2.
        """
        max_heads = 6 if self._lanes == 16 else 3
        num_tiles = math.ceil(self.group / max_heads)
        return math.ceil(self.group / num_tiles)

    def _slot_address(self, memory: Value, key: Value) -> Value:
        """Return the address of the segment's ``key``-th slot in the cached keys or values."""
        return memory + self.slots.integer(key) * self.step["stride"]

    def score(self, queries: Value, keys: Value) -> None:
        """Emit the dot products of the queries and the keys, and store them as the scores."""
        step = self.step
        tile_keys = 8 if self.group == 1 else 4  # with fewer than eight sums, the additions would stall

        def some_keys(first_key: Value) -> None:
            ahead = self._slot_address(keys, first_key + _AHEAD_KEYS)
            key_rows = [self._slot_address(keys, first_key + index) for index in range(tile_keys)]

            def some_heads(first_head: Value, num_heads: int) -> None:
                sums = self._dot(queries + first_head * (4 * self.width), num_heads, key_rows, ahead)
                scores = self.scores + first_head * _SCORE_BYTES + first_key * 4
                # Finish four dot products at a time. They belong to one head and four adjacent keys.
                for start in range(0, len(sums), 4):
                    four_scores = step.code.lane_sums([total.held for total in sums[start : start + 4]])
                    head, key = divmod(start, tile_keys)
                    (scores + (head * _SCORE_BYTES + key * 4)).store(Value(step.code, four_scores))

            step.tiles(self.group, self._tile_heads, some_heads)

        step.loop((0, self.num_keys, tile_keys), some_keys)

    def _dot(self, queries: Value, num_heads: int, rows: Sequence[Value], ahead: Value) -> Sequence[Value]:
        """Return the products [heads, rows] of queries and keys, as vectors whose lanes are not yet summed.

        Meanwhile, prefetch the same number of rows from the address ``ahead``.
        """
        dim_bytes = self.item_bytes * len(rows)
        lanes = self._lanes

        def one_vector(dim: Value, count: int, *sums_before: Value) -> list[Value]:
            # Prefetch a little in every iteration, because a burst of prefetches would stall.
            (ahead + dim * dim_bytes).prefetch(count * dim_bytes)
            sums = list(sums_before)
            query_vectors = [
                (queries + dim * 4 + 4 * head * self.width).floats(count).lanes(0, lanes)
                for head in range(num_heads)
            ]
            for row_index, row in enumerate(rows):
                key = (row + dim * self.item_bytes).floats(count, self.item_bytes).lanes(0, lanes)
                for head, query in enumerate(query_vectors):
                    index = head * len(rows) + row_index
                    sums[index] = key.times_plus(query, sums[index])
            return sums

        zeros = [self.step.constant(0.0, lanes)] * (num_heads * len(rows))
        return self.step.tiles(self.width, lanes, one_vector, zeros)

    def exponentiate(self, head: Value, *, is_capped: bool) -> None:
        """Replace a head's scores by exp(score - largest score), and initialise its partial result."""
        step = self.step
        scores = self.scores + head * _SCORE_BYTES
        end = scores + self.num_keys * 4
        score_vectors = (scores, end, 4 * LANES)  # the bounds of a loop over the vectors' addresses
        minus_infinity = step.constant(-math.inf, LANES)
        if is_capped:
            step.loop(score_vectors, lambda at: at.store(at.floats(LANES).soft_capped(step["factor"])))

        # Pad the scores with -inf, so that the lanes beyond the last key do not affect the maximum.
        end.store(minus_infinity)
        [lane_maxima] = step.loop(
            score_vectors, lambda at, maxima: [maxima.at_least(at.floats(LANES))], [minus_infinity]
        )
        max_score = lane_maxima.reduce(Value.at_least)

        def one_vector(at: Value, sums: Value) -> list[Value]:
            weights = (at.floats(LANES) - max_score).exp()
            at.store(weights)
            return [sums + weights]

        [lane_sums] = step.loop(score_vectors, one_vector, [step.constant(0.0, LANES)])

        # The partial result starts as D zeros, followed by the largest score and the sum of the weights.
        partial = self.partials + head * partial_bytes(self.width)
        step.tiles(self.width, LANES, lambda dim, count: (partial + dim * 4).store(step.constant(0.0, count)))
        (partial + 4 * self.width).store(max_score)
        (partial + 4 * (self.width + 1)).store(lane_sums.reduce(operator.add))

    def add_values(self, values: Value) -> None:
        """Add the values, multiplied by their softmax weights, to the partial results."""
        step = self.step

        def one_block(first_key: Value) -> None:
            def some_heads(first_head: Value, num_heads: int) -> None:
                tile_dims = self._lanes * (8 if num_heads == 1 else 4)
                one_tile = functools.partial(self._add_tile, values, first_key, first_head, num_heads)
                step.tiles(self.width, tile_dims, one_tile)

            step.tiles(self.group, self._tile_heads, some_heads)

        step.loop((0, self.num_keys, _BLOCK_KEYS), one_block)

    def _add_tile(
        self, values: Value, first_key: Value, first_head: Value, num_heads: int, dim: Value, num_dims: int
    ) -> None:
        """Add the weighted values of one block of keys to a tile of heads and dims of the partial results."""
        # The tile's dims, as the first dim and the number of dims of each vector register.
        vectors = [(start, min(self._lanes, num_dims - start)) for start in range(0, num_dims, self._lanes)]
        # Together, the tiles of a block prefetch a later block in address order, which memory delivers
        # faster.
        tile_bytes = num_dims * self.item_bytes
        ahead = (
            self._slot_address(values, first_key + _AHEAD_KEYS)
            + dim * (_BLOCK_KEYS * self.item_bytes)
            - first_key * tile_bytes
        )
        values += dim * self.item_bytes
        scores = self.scores + first_head * _SCORE_BYTES
        head_stride = partial_bytes(self.width)
        tile_start = self.partials + first_head * head_stride + dim * 4
        # The tile has one sum for each vector and head. List each sum's byte offset and number of floats.
        sum_locations = [
            (head * head_stride + 4 * start, count) for start, count in vectors for head in range(num_heads)
        ]

        def one_key(key: Value, *sums_before: Value) -> list[Value]:
            (ahead + key * tile_bytes).prefetch(tile_bytes)
            row = self._slot_address(values, key)
            weights = [(scores + key * 4 + head * _SCORE_BYTES).floats() for head in range(num_heads)]
            sums: list[Value] = []
            for start, count in vectors:
                value = (row + start * self.item_bytes).floats(count, self.item_bytes)
                for weight in weights:
                    sums.append(value.times_plus(weight, sums_before[len(sums)]))
            return sums

        # Load the sums into registers, add the block's keys, and store the sums again.
        keys = (first_key, (first_key + _BLOCK_KEYS).at_most(self.num_keys), 1)
        initial_sums = [(tile_start + offset).floats(count) for offset, count in sum_locations]
        sums = self.step.loop(keys, one_key, initial_sums)
        for (offset, _), total in zip(sum_locations, sums, strict=True):
            (tile_start + offset).store(total)


def merge(step: StepCode, first: Value, end: Value, *, width: int, has_sinks: bool) -> None:
    """Emit the kernel that merges the segments' partial results into the attention outputs.

    A unit of work is one element of [T, KVH]. ``weight`` holds the attention sinks.
    """
    segment_bytes = step["group"] * partial_bytes(width)
    row_bytes = _count_segments(step["longest"].at_most(step["window"])) * segment_bytes
    # Byte offsets of the largest score and of the sum of weights within a partial result.
    max_offset = 4 * width
    sum_offset = 4 * (width + 1)

    def one_head(row: Value, head: Value) -> None:
        start = step["partials"] + row * row_bytes + head * partial_bytes(width)
        num_segments = _count_segments(_count_keys(step, row // step["size"]))
        partials = (start, start + num_segments * segment_bytes, segment_bytes)  # the bounds of a loop
        outputs = step["outputs"] + (row * step["group"] + head) * (4 * width)
        sink = step.constant(-math.inf)
        if has_sinks:
            sink = (step["weight"] + (row % step["size"] * step["group"] + head) * 4).floats()

        # 1. Find the largest score of all segments.
        [max_score] = step.loop(
            partials, lambda at, so_far: [so_far.at_least((at + max_offset).floats())], [sink]
        )

        # 2. Replace each segment's own maximum by the segment's weight, and add up the softmax denominator.
        def weigh_segment(at: Value, so_far: Value) -> list[Value]:
            weight = ((at + max_offset).floats() - max_score).exp()
            (at + max_offset).store(weight)
            return [weight.times_plus((at + sum_offset).floats(), so_far)]

        sink_weight = (sink - max_score).exp() if has_sinks else step.constant(0.0)
        [denominator] = step.loop(partials, weigh_segment, [sink_weight])
        scale = step.constant(1.0) / denominator

        # 3. Add up the segments' weighted outputs, and normalise them.
        def one_vector(dim: Value, count: int) -> None:
            [output] = step.loop(
                partials,
                lambda at, sums: [(at + dim * 4).floats(count).times_plus((at + max_offset).floats(), sums)],
                [step.constant(0.0, count)],
            )
            (outputs + dim * 4).store(output * scale)

        step.tiles(width, 2 * LANES, one_vector)

    step.loop((first, end, 1), lambda row: step.loop((0, step["group"], 1), functools.partial(one_head, row)))


def _count_keys(step: StepCode, token: Value) -> Value:
    """Return the number of keys that a token sees within the sliding window."""
    return (step["bounds"].integer(token + 1) - step["bounds"].integer(token)).at_most(step["window"])


def _count_segments(num_keys: Value) -> Value:
    return (num_keys + (SEGMENT_KEYS - 1)) // SEGMENT_KEYS
