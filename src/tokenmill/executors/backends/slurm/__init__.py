"""The SLURM back end.

site, limits ─▶ script ─▶ client (sbatch, squeue, sacct) ─▶ states; executor joins them
"""
