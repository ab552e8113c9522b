"""Obstacles to the jobs of a run, and the alerts about them.

submissions  the submissions that a run records, and a queue's answer about them
reasons      SLURM's reasons and refusals -> their cause, and what a person can do
episodes     the present wait of each job in the run folder, and one alert for it
losses       alerts for workers that were killed or lost their node
"""

__all__: list[str] = []
