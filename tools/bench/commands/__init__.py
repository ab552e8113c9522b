"""The program ``python -m tools.bench.commands`` and its parts."""
