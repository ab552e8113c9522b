"""Allocations filled with workers, for sites that give whole nodes or limit the number of jobs.

    launch ── SLURM job ── node ── pool ── worker 0, worker 1, ...
           │            └─ node ── pool ── ...
           └─ SLURM job ── ...

``choice`` decides whether to pack, and ``pool`` starts a ``backends.pool`` on one node.
"""

__all__: list[str] = []
