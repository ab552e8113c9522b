"""The program ``python -m tools.bench.train`` and its parts."""
