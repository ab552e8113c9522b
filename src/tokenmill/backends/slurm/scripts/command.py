"""Pieces of the batch script commands that start pools, supervisors and shared allocations.

A *pool* is a process that runs many workers on one node. A *supervisor* restarts the failed ranks of a *gang*
job, whose ranks all run together. ``script`` uses these helpers to turn a worker's command line into that of
a pool.
"""

from collections.abc import Sequence

from tokenmill.backends.slurm.scripts.arithmetic import Packing

POOL_MODULE = "tokenmill.backends.slurm.packing.pool"
SUPERVISOR_MODULE = "tokenmill.backends.slurm.supervisor"
ALLOCATION_MODULE = "tokenmill.backends.slurm.allocation"


def pool_options(packing: Packing, *, is_array: bool) -> list[str]:
    """Return the command-line options that a pool takes in addition to a worker's."""
    options = ["--workers", str(packing.workers_per_node), "--nodes-per-job", str(packing.nodes_per_job)]
    return [*options, "--array"] if is_array else options


def pool_step(srun: Sequence[str]) -> list[str]:
    """Adapt a gang job's ``srun`` command to start pools, which survive a failed pool or node."""
    # Without a CPU count, a step gets all CPUs of its job. With a count, it may instead get both hardware
    # threads of half the cores.
    words = ["env", "-u", "SLURM_CPUS_PER_TASK", "-u", "SRUN_CPUS_PER_TASK", "-u", "SLURM_TRES_PER_TASK"]
    for word in srun:
        if word == "--kill-on-bad-exit=1":
            # Without --wait=0 a cluster's WaitTime would end the step soon after its first pool.
            words += ["--kill-on-bad-exit=0", "--no-kill", "--wait=0", "--cpu-bind=none"]
        elif not word.startswith("--cpus-per-task="):
            words.append(word)
    return words
