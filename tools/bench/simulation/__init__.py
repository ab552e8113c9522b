"""The program ``python -m tools.bench.simulation`` and its parts."""
