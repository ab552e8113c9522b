"""The parts of a batch script that start pools in place of workers."""

from collections.abc import Sequence

from tokenmill.backends.slurm.scripts.arithmetic import Packing

__all__: list[str] = []

# A script may start the frozen code of an earlier release, so it names modules as all releases know them.
POOL_MODULE = "tokenmill.executors.backends.slurm.packing.pool"
SUPERVISOR_MODULE = "tokenmill.executors.backends.slurm.supervisor"
ALLOCATION_MODULE = "tokenmill.executors.backends.slurm.sharing"


def pool_options(packing: Packing, *, is_array: bool) -> list[str]:
    """Return the options that a pool takes beyond those of a worker."""
    options = ["--workers", str(packing.workers_per_node), "--nodes-per-job", str(packing.nodes_per_job)]
    return [*options, "--array"] if is_array else options


def pool_step(srun: Sequence[str]) -> list[str]:
    """Return the ``srun`` command of a gang as that of pools, which outlive each other and a failed node."""
    # Without a number of CPUs, a step has all those of its job. With one, it may get two threads of each
    # of half the cores.
    words = ["env", "-u", "SLURM_CPUS_PER_TASK", "-u", "SRUN_CPUS_PER_TASK", "-u", "SLURM_TRES_PER_TASK"]
    for word in srun:
        if word == "--kill-on-bad-exit=1":
            # Without --wait=0 a cluster's WaitTime would end the step soon after its first pool.
            words += ["--kill-on-bad-exit=0", "--no-kill", "--wait=0", "--cpu-bind=none"]
        elif not word.startswith("--cpus-per-task="):
            words.append(word)
    return words
