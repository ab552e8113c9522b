"""Backends, each of which starts the tasks of a launch in its own way.

A *launch* is one start of a job's tasks. The *driver* is the process that decides what to launch next. All
backends implement the executor interface of ``executors.launch``.

    local       in the driver's process
    processes   as processes of this machine
    torchrun    on ranks that torchrun has started
    mpi/        as the ranks of an MPI world
    slurm/      as SLURM jobs

``pool/`` runs the workers of one node, for both ``processes`` and ``slurm``. ``queues`` gives commands access
to a scheduler's queue, and ``controllers`` submits a driver as a job. ``stopping`` gives a training job on
this machine time to save a checkpoint. ``subscribers`` wakes the evaluations that follow a training.

>>> from tokenmill.backends.local import LocalExecutor
>>> LocalExecutor().name
'local'
"""
