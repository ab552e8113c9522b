"""The program ``python -m tools.bench.executors`` and its parts."""
