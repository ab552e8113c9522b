"""The program ``python -m tools.bench.inference`` and its parts."""
