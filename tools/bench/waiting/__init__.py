"""The program ``python -m tools.bench.waiting`` and its parts."""
