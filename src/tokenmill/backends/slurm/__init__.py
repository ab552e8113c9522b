"""The SLURM backend.

Each line of this list imports only from the lines below it::

    allocation/           an executor inside an allocation, which runs tasks as SLURM steps
    executor, controller  submit jobs and drivers as SLURM jobs (``queries`` asks how they ended)
    admission             the reasons to refuse a run before anything is submitted
    header/               checks a batch script's #SBATCH lines without submitting it
    sharing/  supervisor/ share one allocation between jobs, and restart a gang within its allocation
    policy/               keeps a run within the user's limits
    packing/              fills allocations with workers
    cluster/              a cluster's nodes and limits
    scripts/              builds batch scripts, with pure functions
    commands/             wraps sbatch, squeue, sacct and scancel
"""
