"""Back ends: each starts the tasks of a launch in its own way, behind the interface of ``executors.launch``.

local       in the driver's process
processes   as processes of this machine; gpus shares its GPUs among them
torchrun    on ranks that torchrun has started
mpi/        as the ranks of an MPI world
slurm/      as SLURM jobs

capabilities has the protocols that a back end may follow beyond that interface, and queues leads other code
to a scheduler's queue. stopping gives a training on this machine the time to save.
"""

__all__: list[str] = []
