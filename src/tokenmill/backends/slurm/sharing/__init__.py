"""Run several jobs in one SLURM allocation, in which a driver starts their tasks as srun steps.

The jobs that share an allocation are called a *group*. ``submission`` requests a group's allocation,
``script`` writes its batch script, and ``room`` places tasks on its nodes. The code that runs inside the
allocation is in ``slurm.allocation``.

When a group is submitted, each of its jobs gets a placeholder launch that has no tasks and carries the
allocation's token. The run's driver, its controllers, ``tokenmill status`` and ``tokenmill cancel`` thus find
the allocation in the same way as any other launch.
"""
