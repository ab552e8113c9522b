"""The program ``python -m tools.bench.map`` and its parts."""
