"""Read a SLURM cluster's nodes and limits, and fit jobs to them.

- ``limits``: the cluster's limits. ``user_limits`` has those of the QOS, association and partition.
- ``nodes``: the size of a node. ``shape`` spreads the ranks of a gang job over nodes.
- ``quotes``: the resources that SLURM will allocate and bill for a script.
- ``dependents``: cancels the jobs that are queued behind a gang job that stops early.
- ``surplus``: cancels the pending tasks of a finished job, and releases the jobs queued behind them.
"""
