"""The program ``python -m tools.compare.foreign_tokens`` and its parts."""
