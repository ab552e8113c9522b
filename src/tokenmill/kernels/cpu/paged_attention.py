"""Numba kernels for the attention of new tokens to a paged KV cache, on one CPU thread.

They are the simple reference for the faster kernels of ``attention_code``. This module needs Numba. All
arrays of floats are contiguous float32. ``memory`` is the KV cache: a pair of arrays, keys and values, each
[slots, KVH, D].

Shapes: T new tokens, N heads, KVH KV heads, D head_dim, P pages of a sequence, K positions.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_numeric
from tokenmill.kernels.cpu.numba_ops import exp_of_negative

Floats = npt.NDArray[np.float32]
Places = npt.NDArray[np.int64]
Pair = tuple[Floats, Floats]

# These constants are float32, because Python floats would promote a kernel's float32 to float64.
_ZERO = np.float32(0)
_ONE = np.float32(1)


@compiled_numeric
def rotate_row(heads: Floats, cos: Floats, sin: Floats, scale: np.float32) -> None:
    """Scale one token's heads [N, D] and apply RoPE in place, with ``cos`` and ``sin`` [D / 2]."""
    half = heads.shape[1] // 2
    for head in range(heads.shape[0]):
        for dim in range(half):
            first = heads[head, dim] * scale
            second = heads[head, dim + half] * scale
            heads[head, dim] = first * cos[dim] - second * sin[dim]
            heads[head, dim + half] = second * cos[dim] + first * sin[dim]


@compiled_numeric
def keep(heads: tuple[Floats, ...], tables: Pair, places: Places, slots: Places, memory: Pair) -> None:
    """Rotate the queries and keys, scale the queries by 1 / √D, and cache the keys and values.

    Args:
        heads: the queries [T, N, D], and the keys and values [T, KVH, D].
        tables: the cosines and sines of all positions, [S, D / 2].
        places: [T], the tokens' positions.
        slots: [T], the tokens' slots in the KV cache.
        memory: the KV cache.
    """
    query, key, value = heads
    scale = _ONE / np.sqrt(np.float32(query.shape[2]))
    for row in range(query.shape[0]):
        cos = tables[0][places[row]]
        sin = tables[1][places[row]]
        rotate_row(query[row], cos, sin, scale)
        rotate_row(key[row], cos, sin, _ONE)
        copy_row(key[row], memory[0][slots[row]])
        copy_row(value[row], memory[1][slots[row]])


@compiled_numeric
def copy_row(heads: Floats, slot: Floats) -> None:
    """Copy heads [KVH, D] to a cache slot, in loops that avoid the refcounting of an array assignment."""
    for head in range(heads.shape[0]):
        for dim in range(heads.shape[1]):
            slot[head, dim] = heads[head, dim]


@compiled_numeric
def attend(
    query: Floats, memory: Pair, pages: Places, places: Places, page_size: int, scores: Floats, mixed: Floats
) -> None:
    """Compute each token's attention over all positions up to and including its own.

    Args:
        query: [T, N, D], already scaled.
        memory: the KV cache.
        pages: [T, P], the pages of each token's sequence.
        places: [T], the tokens' positions.
        page_size: the number of slots in a page.
        scores: [K], scratch memory for the scores of one head.
        mixed: [T, N, D], which receives the result.
    """
    group_size = query.shape[1] // memory[0].shape[1]
    for row in range(query.shape[0]):
        for head in range(query.shape[1]):
            keys = memory[0][:, head // group_size]
            values = memory[1][:, head // group_size]
            token_scores = scores[: places[row] + 1]
            total = score_all(query[row, head], keys, pages[row], page_size, token_scores)
            mix_all(values, pages[row], page_size, token_scores, _ONE / total, mixed[row, head])


@compiled_numeric
def score_all(query: Floats, keys: Floats, pages: Places, page_size: int, scores: Floats) -> np.float32:
    """Write exp(score - largest score) for each position to ``scores``, and return the sum.

    The scores are the dot products of one query head [D] with its ``keys`` [slots, D].
    """
    max_score = np.float32(-np.inf)
    for position in range(len(scores)):
        slot = pages[position // page_size] * page_size + position % page_size
        score = _ZERO
        for dim in range(len(query)):
            score += query[dim] * keys[slot, dim]
        scores[position] = score
        max_score = max(max_score, score)
    total = _ZERO
    for position in range(len(scores)):
        scores[position] = exp_of_negative(scores[position] - max_score)
        total += scores[position]
    return total


@compiled_numeric
def mix_all(
    values: Floats, pages: Places, page_size: int, shares: Floats, scale: np.float32, mixed: Floats
) -> None:
    """Write the sum of ``values`` [slots, D], weighted by ``shares`` · ``scale``, to ``mixed`` [D]."""
    for dim in range(len(mixed)):
        mixed[dim] = _ZERO
    for position in range(len(shares)):
        slot = pages[position // page_size] * page_size + position % page_size
        share = shares[position] * scale
        for dim in range(len(mixed)):
            mixed[dim] += share * values[slot, dim]
