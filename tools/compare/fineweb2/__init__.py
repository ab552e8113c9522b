"""The program ``python -m tools.compare.fineweb2`` and its parts."""
