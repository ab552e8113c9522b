"""The supervisor of a gang: the batch script's process, which restarts the ranks inside the allocation.

    check the nodes -> choose nodes -> srun -> done, stopped or cancelled: exit
          ^                              |
          +---- judge the attempt <------+ failed

A fault then costs neither the other nodes nor a place in the queue. A job with spare nodes is submitted with
``--no-kill``, so SLURM only takes a failed node out of it. The failure of the batch host, where this process
runs, still costs the allocation (see ``host_watch``); so while there is a spare, the batch host is that one.

It gives the allocation up when too few good nodes are left, when the ranks need more memory, and when the
job has no attempts left. The next segment or the driver then takes over.

    restarts      the loop above
    node_choice   which nodes get ranks; allocation has the calls of SLURM and the check of nodes
    step_watch    what is polled while the ranks run: cancellation, slow nodes, the storage, alerts
    driver_watch  replaces a driver that has died with its login host
    host_watch    the step that notices the loss of the batch host
"""

__all__: list[str] = []
