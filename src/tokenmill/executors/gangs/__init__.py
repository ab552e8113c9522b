"""Gangs: the ranks of a job that start, work and fail together.

roll_call (rendezvous) ─▶ gang (one rank's attempt) ─▶ world (collectives); watched by pace and hang
nccl_log reads NCCL's transport, and fabric compares it with the node's network
ending records a rank's error before its cleanup, and ends its process under NCCL
logged_steps reads the metrics of a training, also of one that has diverged
"""

__all__: list[str] = []
