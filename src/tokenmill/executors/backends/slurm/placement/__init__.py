"""Where a site's sections put jobs, and whether they may run there.

clusters   the cluster that SLURM's client programs talk to
routing    the cluster of a job, a launch or a controller
access     the accounts and QOS that a partition takes
"""

__all__: list[str] = []
