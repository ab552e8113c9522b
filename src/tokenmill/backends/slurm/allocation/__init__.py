"""Run a driver inside a SLURM allocation, and start the tasks of its jobs as srun steps.

There are two ways to get such a driver::

    the user's sbatch or salloc ── tokenmill run --executor allocation ─┐
                                                                        ├─ driver ── srun ── pools, or ranks
    the slurm executor ── sbatch ── __main__, for a group of jobs ──────┘

``held`` reads the allocation's nodes and remaining time, ``steps`` starts tasks, and ``executor`` combines
both into the driver's executor. ``admission`` has its checks before a run starts. For ``--requeue``,
``progress`` determines whether the allocation has saved any work, and ``requeue`` then puts its SLURM job
back into the queue.
"""
