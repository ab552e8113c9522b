"""A driver inside a SLURM allocation, which starts the tasks of its jobs as steps.

    the user's sbatch or salloc ── tokenmill run --executor allocation ─┐
                                                                        ├─ driver ── srun ── pools, or ranks
    the slurm executor ── sbatch ── __main__, for a group of jobs ──────┘

``held`` reads the nodes and the time of the allocation, ``steps`` starts tasks, and ``executor`` offers both
to the driver. For ``--requeue``, ``progress`` says whether the allocation has saved any work, and ``requeue``
then puts its SLURM job back into the queue.
"""

__all__: list[str] = []
