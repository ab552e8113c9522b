"""Page faults of a step on a CPU that frees 64 MiB of activations: with keep_freed_memory, and without."""

import multiprocessing
import os
import resource
import sys

import torch
from tools.lib.program import new_parser, new_row, report

from tokenmill.kernels.cpu.memory import keep_freed_memory

NUM_WARMUP, NUM_STEPS = 3, 5


def faults_per_step(keeps: bool) -> float:
    """Minor page faults of a step, after a warm-up."""
    assert not keeps or keep_freed_memory(), "this C library is not glibc"
    torch.set_num_threads(1)
    counts = []
    for _ in range(NUM_WARMUP + NUM_STEPS):
        activations = [torch.ones(1 << 18) for _ in range(64)]
        del activations
        counts.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt)
    return (counts[-1] - counts[NUM_WARMUP - 1]) / NUM_STEPS


def main() -> int:
    """Measure each in a fresh process."""
    new_parser(__doc__).parse_args()
    # a fixed threshold: else the release of freed blocks depends on the allocations above them
    os.environ["MALLOC_MMAP_THRESHOLD_"] = str(1 << 17)
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        ours, default = pool.map(faults_per_step, [True, False], chunksize=1)
    row = new_row("page faults", ours, "a step", peer=default, ratio=round(ours / default, 4), at_most=0.1)
    return report("page_faults", [row], table=True)


if __name__ == "__main__":
    sys.exit(main())
