"""A Triton kernel that merges attention over more keys into a running result, in one pass.

Two partial results are combined by weighting each output with its share of the softmax denominator, which
follows from their log-sum-exps (arXiv:2307.08691, section 3.1). ``training.parallel_model`` passes this
kernel to ring attention, whose own merge in torch operations takes ten kernel launches.
"""

from torch import Tensor

from tokenmill.kernels.jit import Value, constexpr, divide_up, jit, power_of_two, tl

_QUERIES = 16  # queries per Triton program


def merge_attention(whole: tuple[Tensor, Tensor], part: tuple[Tensor, Tensor]) -> None:
    """Merge the attention result ``part`` into the running result ``whole``, in place.

    Each result is an output [B, H, S, D] and its log-sum-exp [B, H, S]. The tensors of ``whole`` must be
    contiguous in their last dim.
    """
    batch_size, num_heads, num_queries, width = whole[0].shape
    out, lse = (tensor if tensor.stride(-1) == 1 else tensor.contiguous() for tensor in part)
    _merge_kernel[divide_up(num_queries, _QUERIES), num_heads, batch_size](
        *whole, out, lse, num_queries, width,
        *whole[0].stride()[:3], *whole[1].stride()[:2], *out.stride()[:3], *lse.stride()[:2],
        QUERIES=_QUERIES, BLOCK=power_of_two(width),
    )  # fmt: skip


@jit
def _merge_kernel(
    out: Value, lse: Value, new_out: Value, new_lse: Value, num_queries: Value, width: Value,
    out_b: Value, out_h: Value, out_s: Value, lse_b: Value, lse_h: Value,
    new_b: Value, new_h: Value, new_s: Value, new_lse_b: Value, new_lse_h: Value,
    QUERIES: constexpr, BLOCK: constexpr,
) -> None:  # fmt: skip
    """Merge one block of queries of one head. The suffixes ``_b``, ``_h`` and ``_s`` mark strides."""
    queries = tl.program_id(0).to(tl.int64) * QUERIES + tl.arange(0, QUERIES)
    head = tl.program_id(1).to(tl.int64)
    batch = tl.program_id(2).to(tl.int64)
    is_query = queries < num_queries
    lse_pointers = lse + batch * lse_b + head * lse_h + queries
    old_logsumexp = tl.load(lse_pointers, mask=is_query, other=0.0)
    new_logsumexp = tl.load(
        new_lse + batch * new_lse_b + head * new_lse_h + queries, mask=is_query, other=0.0
    )
    max_lse = tl.maximum(old_logsumexp, new_logsumexp)
    shift = tl.where(max_lse == float("-inf"), 0.0, max_lse)  # a query that has seen no key
    old_weight = tl.exp(old_logsumexp - shift)
    new_weight = tl.exp(new_logsumexp - shift)
    # The larger weight is 1, so the lower limit matters only if a query has seen no key. It avoids 0 / 0.
    total = tl.maximum(old_weight + new_weight, 1.0)
    columns = tl.arange(0, BLOCK)[None, :]
    inside = is_query[:, None] & (columns < width)
    out_pointers = out + batch * out_b + head * out_h + queries[:, None] * out_s + columns
    new_out_pointers = new_out + batch * new_b + head * new_h + queries[:, None] * new_s + columns
    merged = tl.load(out_pointers, mask=inside, other=0.0) * (old_weight / total)[:, None]
    merged += tl.load(new_out_pointers, mask=inside, other=0.0).to(tl.float32) * (new_weight / total)[:, None]
    tl.store(out_pointers, merged, mask=inside)
    tl.debug_barrier()  # several warps read each lse, and all must have done so before one replaces it
    tl.store(lse_pointers, max_lse + tl.log(total), mask=is_query)
