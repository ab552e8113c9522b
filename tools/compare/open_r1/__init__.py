"""The program ``python -m tools.compare.open_r1`` and its parts."""
