"""Batch scripts. Nothing here asks a cluster.

request      turns a need into flags; arithmetic divides an array's workers among nodes and jobs
script       the script of a launch; command has the words that start pools and supervisors
mounts       the folders that a container needs; container_faults explains starts that fail
"""

__all__: list[str] = []
