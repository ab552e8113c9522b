"""The program ``python -m tools.bench.two_ranks`` and its parts."""
