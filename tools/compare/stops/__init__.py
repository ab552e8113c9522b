"""The program ``python -m tools.compare.stops`` and its parts."""
