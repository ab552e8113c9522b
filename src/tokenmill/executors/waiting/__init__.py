"""Track why the jobs of a run are waiting, and send alerts about it.

submissions  the submissions that a run records, and a queue's answer about them
job_names    the names of SLURM jobs, which begin with the run's name
reasons      maps SLURM's reasons and refusals to a cause, with advice for the user
episodes     records each job's current wait in the run folder, and sends one alert for it
losses       alerts for workers that were killed or lost their node
dependency   the ``--dependency`` of a run
launchers    the users' own batch jobs that have started a run
followers    the SLURM jobs of ``--after``, which start a run later
"""
