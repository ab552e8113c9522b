"""SLURM's side of refusals and interruptions; ``executors.waiting`` has their alerts.

history      whether SLURM has taken or started the same request before
retry        the submission of a controller, repeated while a refusal may pass
dependents   the jobs that are queued behind one that stops or is preempted
"""

__all__: list[str] = []
