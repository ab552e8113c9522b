"""The program ``python -m tools.bench.headlines`` and its parts."""
