"""The supervisor of a gang job, which restarts failed ranks inside the SLURM allocation.

A gang job is one whose ranks all run together, such as training. Its batch script runs the supervisor, which
loops::

    check the nodes -> choose nodes -> srun -> done, stopped or cancelled: exit
          ^                              |
          +--- classify the failure <----+ failed

After a fault, the job thus keeps its other nodes and does not wait in the queue again. A job with spare nodes
is submitted with ``--no-kill``, so SLURM only removes a failed node from it. If the batch host fails, where
the supervisor runs, the allocation is still lost (see ``host_watch``). So while there is a spare node, the
batch host is kept as the spare.

A job with a range of nodes is submitted with ``--no-kill`` too. Each of its attempts runs on all good nodes
that the parallel layout can use, so after a fault the job continues with fewer ranks.

The supervisor gives up the allocation if too few good nodes are left, if the ranks need more memory, or if
the job has no attempts left. The job's next queued segment or the run's driver then takes over.

- ``restarts``: the loop above.
- ``node_choice``: chooses the nodes that get ranks. ``allocation`` has the SLURM calls and the node check.
- ``step_watch``: polls for cancellation, slow nodes, storage outages and alerts while the ranks run.
- ``driver_watch``: replaces a driver that has died, for example with its login node.
- ``host_watch``: an srun step that detects the loss of the batch host.
"""
