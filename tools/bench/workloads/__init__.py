"""The program ``python -m tools.bench.workloads`` and its parts."""
