"""Back ends: each starts the tasks of a launch in its own way, behind the interface of ``executors.launch``.

    local       in the driver's process
    processes   as processes of this machine
    torchrun    on ranks that torchrun has started
    mpi/        as the ranks of an MPI world
    slurm/      as SLURM jobs

``pool/`` runs the workers of one node, for ``processes`` and ``slurm`` alike.
``queues`` leads commands to a scheduler's queue, and ``controllers`` submits a driver as a job. ``stopping``
gives a training on this machine the time to save.

>>> from tokenmill.backends.local import LocalExecutor
>>> LocalExecutor().name
'local'
"""

__all__: list[str] = []
