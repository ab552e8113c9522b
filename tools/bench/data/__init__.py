"""The program ``python -m tools.bench.data`` and its parts."""
