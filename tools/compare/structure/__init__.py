"""The program ``python -m tools.compare.structure`` and its parts."""
