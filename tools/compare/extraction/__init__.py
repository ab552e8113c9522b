"""The program ``python -m tools.compare.extraction`` and its parts."""
