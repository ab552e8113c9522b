"""The pool: the workers of an array on one node, which the file system sees as one client.

    pool ──┬── agent       leases, heartbeats and standby, for all workers        agent, standby
           ├── worker 0    reads input, writes output and its attempts' records   task
           └── worker 1 ...

The pool (``workers``) imports the entry (``preload``), reads the plan, forks the others and replaces those
that die. They talk through shared memory (``link``), and ``memory`` keeps them within the node's. SLURM
starts a pool on each node. On one machine, a ``fork_server`` starts the pools and single tasks of all jobs.
"""

__all__: list[str] = []
