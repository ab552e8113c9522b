"""The SLURM back end. Each line imports only those below it.

allocation/           an executor inside an allocation, whose tasks are steps
executor, controller  jobs and drivers as SLURM jobs; queries asks how they have ended
sharing/  supervisor/ one allocation for several jobs; restarts of a gang inside its allocation
policy/               keeps a run within the user's limits
packing/              allocations that are filled with workers
cluster/              a cluster's nodes and limits
scripts/              batch scripts, as pure functions
commands/             sbatch, squeue, sacct and scancel
"""

__all__: list[str] = []
