"""A driver inside a SLURM allocation, which starts the tasks of its jobs as steps.

    the user's sbatch or salloc ── tokenmill run --executor allocation ─┐
                                                                        ├─ driver ── srun ── pools, or ranks
    the slurm executor ── sbatch ── __main__, for a group of jobs ──────┘

``held`` reads the nodes and the time of the allocation, ``steps`` starts tasks, and ``executor`` offers both
to the driver.
"""

__all__: list[str] = []
