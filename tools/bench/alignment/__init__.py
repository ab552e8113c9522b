"""The program ``python -m tools.bench.alignment`` and its parts."""
