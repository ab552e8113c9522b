"""Several jobs in one SLURM allocation, in which a driver starts their tasks as steps.

    the user's sbatch or salloc ── tokenmill run --executor allocation ─┐
                                                                        ├─ driver ── srun ── pools, or ranks
    the slurm executor ── sbatch ── __main__, for a group of jobs ──────┘

``submission`` requests the allocation of a group, ``held`` reads the nodes and time of a running one,
``room`` places tasks on its nodes, ``steps`` starts them, and ``executor`` offers all that to the driver.

When a group is submitted, each of its jobs gets a launch without tasks whose token is the allocation's. So
the run's own driver, gates, ``status`` and ``cancel`` find the allocation as they find any launch.
"""

__all__: list[str] = []
