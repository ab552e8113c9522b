"""Scripts that the workloads time. Some of them run with the Python of a peer."""
