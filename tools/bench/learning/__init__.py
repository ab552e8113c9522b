"""The program ``python -m tools.bench.learning`` and its parts."""
