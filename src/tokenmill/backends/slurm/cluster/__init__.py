"""The nodes and limits of a cluster, and what follows from them for a job.

limits       the cluster's limits; user_limits has those of QOS, association and partition
nodes        the size of a node; shape spreads a gang over nodes
quotes       the resources that SLURM will allocate and bill for a script
dependents   the jobs that are queued behind a gang that stops early
surplus      the pending tasks of a job that is over, and the jobs that are queued behind them
"""

__all__: list[str] = []
