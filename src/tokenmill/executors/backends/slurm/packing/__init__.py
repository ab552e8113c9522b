"""Allocations filled with workers, for sites that give whole nodes or limit the number of jobs.

    launch ── SLURM job ── node ── pool ── worker 0, worker 1, ...
           │            └─ node ── pool ── ...
           └─ SLURM job ── ...

``nodes`` finds the size of a node, ``choice`` decides whether to pack, ``arithmetic`` divides the workers
among nodes and jobs, and ``pool`` runs those of one node.
"""

__all__: list[str] = []
