"""Worker pools, which run the tasks of an array job on one node with little file system traffic.

A pool has one worker process per task, and one agent process that coordinates for all of them::

    pool ──┬── agent       leases shards, sends heartbeats, watches other nodes   agent, standby
           ├── worker 0    reads input, writes output and attempt records         task
           └── worker 1 ...

The pool process (``workers``) imports the job's code (``preload``), reads the shard plan, forks the agent and
the workers, and replaces any that die. The processes communicate through shared memory (``link``), and
``memory`` keeps them within the node's memory limit.

SLURM starts one pool on each node. On a single machine, a ``fork_server`` starts the pools and single tasks
of all jobs.
"""
