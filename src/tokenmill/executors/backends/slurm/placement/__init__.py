"""The clusters of a site's sections, and the access to their partitions.

clusters   the cluster that SLURM's client programs talk to
routing    the cluster of a job, a launch or a controller
access     the accounts and QOS that a partition takes
"""

__all__: list[str] = []
