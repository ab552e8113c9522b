"""Calls of SLURM's client programs.

client       runs them, and submits exactly once; retry repeats a controller's submission
clusters     the cluster that they talk to; routing finds that of a job
headers      reads the flags of a script; history knows whether SLURM has accepted them before
queue_view   one answer of squeue; states interprets it, and queued changes jobs that wait
queue_access the queue for commands that have no executor; unattended polls it for a run without a driver
accounting   queries of slurmdbd for a bill
"""

__all__: list[str] = []
