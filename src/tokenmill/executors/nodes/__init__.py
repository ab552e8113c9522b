"""Decide which node a failure is blamed on, and keep the list of nodes that a run avoids.

    a gang fails -> suspects (which ranks ended first) -> judge (node or job) -> blame -> exclusions

>>> from tokenmill.executors.nodes.exclusions import affordable
>>> affordable(["n2", "n3"], nodes={"n1", "n2", "n3"}, num_needed=2)
['n3']
"""
