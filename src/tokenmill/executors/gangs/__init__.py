"""Gangs: the ranks of a job that start, work and fail together.

roll_call (rendezvous) ─▶ gang (one rank's attempt) ─▶ world (collectives); watched by pace and hang
logged_steps reads the metrics of a training, also of one that has diverged
"""

__all__: list[str] = []
