"""Obstacles to the jobs of a run, and the alerts about them.

reasons    SLURM's reasons and refusals -> their cause, and what a person can do
episodes   the present wait of each job in the run folder, and one alert for it
unattended the same for a run without a driver
losses     alerts for workers that were killed or lost their node
clock      timeouts that do not run during a suspension
"""

__all__: list[str] = []
