"""The SLURM back end.

site, limits ─▶ script ─▶ client (sbatch, squeue, sacct) ─▶ states; executor joins them
controller (drivers as jobs)
container (its options and command), mounts (what a run reads), container_faults (starts that fail)
"""

__all__: list[str] = []
