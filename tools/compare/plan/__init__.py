"""The program ``python -m tools.compare.plan`` and its parts."""
