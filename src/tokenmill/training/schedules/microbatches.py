"""Deal the microbatches of a pretraining step among the data parallel ranks (the replicas).

A batch is cut into microbatches of consecutive samples, which do not depend on the number of replicas. Each
replica takes consecutive microbatches, and the first replicas take the remainder. Five on three replicas:

    replica 0    0  1
    replica 1    2  3
    replica 2    4  padding

All replicas run the same number of passes, because sharded weights and experts need every rank in each pass.
A padding microbatch counts for nothing: not in the loss, the gradient or the routers' statistics. Fine-tuning
packs its own microbatches (``alignment.microbatches``).
"""

import math
from collections.abc import Sequence

from tokenmill.parallel.parts import divide
from tokenmill.training.parallel_config import ParallelConfig

_PADDING_TOLERANCE = 0.1  # larger microbatches compute faster, which makes up for about this much padding


def deal_microbatches(samples: range, microbatch_size: int, *, dp: int, rank: int) -> list[range]:
    """Return the sample indices of each of a replica's microbatches, without padding. There may be none.

    >>> [deal_microbatches(range(10, 16), 2, dp=2, rank=rank) for rank in range(2)]
    [[range(10, 12), range(12, 14)], [range(14, 16)]]
    """
    first, end = divide(len(samples) // microbatch_size, dp, rank)
    return [samples[index * microbatch_size : (index + 1) * microbatch_size] for index in range(first, end)]


def count_passes(parallel: ParallelConfig, batch_size: int, microbatch_size: int, *, dp: int) -> int:
    """Return the number of microbatches that every replica runs in a step, including its padding.

    >>> count_passes(ParallelConfig(), 512, 1, dp=56)
    10
    """
    count = math.ceil(batch_size / (microbatch_size * dp))
    if parallel.pipeline == "interleaved" and parallel.chunks_per_rank > 1:
        count += -count % parallel.pp  # this schedule takes microbatches in groups of pp
    return count


def padding_share(parallel: ParallelConfig, batch_size: int, microbatch_size: int, *, dp: int) -> float:
    """Return the share of all replicas' microbatches in a step that are padding.

    >>> padding_share(ParallelConfig(), 6, 2, dp=2)
    0.25
    """
    num_computed = count_passes(parallel, batch_size, microbatch_size, dp=dp) * microbatch_size * dp
    return 1 - batch_size / num_computed


def select_efficient_sizes(
    parallel: ParallelConfig, batch_sizes: Sequence[int], sizes: Sequence[int], *, dp: int
) -> list[int]:
    """Return those of the microbatch ``sizes`` that divide all batch sizes and need little padding.

    These are the sizes without padding. If there are none, they are those that come close to the least.

    >>> [select_efficient_sizes(ParallelConfig(), [512], [1, 2, 3, 4, 8, 16], dp=dp) for dp in (64, 56)]
    [[1, 2, 4, 8], [1, 2]]
    """
    share_by_size = {
        size: max(padding_share(parallel, batch_size, size, dp=dp) for batch_size in batch_sizes)
        for size in sizes
        if math.gcd(*batch_sizes) % size == 0
    }
    least_share = min(share_by_size.values(), default=0.0)
    max_share = least_share + _PADDING_TOLERANCE if least_share else 0.0
    return [size for size, share in share_by_size.items() if share <= max_share]
