"""The program ``python -m tools.compare.alignment`` and its parts."""
