"""Pack many workers into each SLURM job, for sites that allocate whole nodes or limit job counts.

::

    launch ── SLURM job ── node ── pool ── worker 0, worker 1, ...
           │            └─ node ── pool ── ...
           └─ SLURM job ── ...

``choice`` decides whether and how to pack, and ``pool`` starts the worker pool (``backends.pool``) on one
node.
"""
