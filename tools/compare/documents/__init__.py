"""The program ``python -m tools.compare.documents`` and its parts."""
