"""The SLURM back end.

limits ─▶ script ─▶ client (sbatch, squeue, sacct) ─▶ states; executor joins them
controller (drivers as jobs)
queue_view (one answer of squeue), queue_access (the queue for commands that have no executor)
mounts (what a run reads in a container), container_faults (starts that fail)
"""

__all__: list[str] = []
