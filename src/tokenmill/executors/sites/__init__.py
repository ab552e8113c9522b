"""The description of a cluster, which commands, reports and back ends read. Nothing here calls a scheduler.

site            a site's file: partitions, prices, secrets, mail
container       its container, and the command that starts it
user_settings   the variables of the user's shell that its jobs get
fabric_settings those of NCCL and libfabric among them
hostlist        lists of nodes, such as gpu[01-04]
"""

__all__: list[str] = []
