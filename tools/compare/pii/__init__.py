"""The program ``python -m tools.compare.pii`` and its parts."""
