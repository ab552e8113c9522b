"""Gangs: the ranks of a job that start, work and fail together.

roll_call is the rendezvous of the ranks, gpu_health checks their GPUs, and hang watches their progress
nccl_log reads NCCL's transport, and fabric compares it with the node's network
ending records a rank's error before its cleanup, and ends its process under NCCL
"""

__all__: list[str] = []
