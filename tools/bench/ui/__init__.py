"""The program ``python -m tools.bench.ui`` and its parts."""
