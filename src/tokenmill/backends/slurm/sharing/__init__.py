"""Several jobs in one SLURM allocation, in which a driver starts their tasks as steps.

``submission`` requests the allocation of a group, ``script`` writes its batch script, and ``room`` places
tasks on its nodes. ``slurm.allocation`` works inside it.

When a group is submitted, each of its jobs gets a launch without tasks whose token is the allocation's. So
the run's own driver, gates, ``status`` and ``cancel`` find the allocation as they find any launch.
"""

__all__: list[str] = []
