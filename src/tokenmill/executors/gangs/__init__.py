"""Gangs: the ranks of a job that start, work and fail together.

roll_call (rendezvous) ─▶ gang (one rank's attempt) ─▶ world (collectives); watched by pace and hang
"""

__all__: list[str] = []
