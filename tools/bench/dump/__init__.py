"""The program ``python -m tools.bench.dump`` and its parts."""
