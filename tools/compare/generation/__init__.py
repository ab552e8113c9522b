"""The program ``python -m tools.compare.generation`` and its parts."""
