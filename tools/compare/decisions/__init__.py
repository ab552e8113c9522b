"""The program ``python -m tools.compare.decisions`` and its parts."""
