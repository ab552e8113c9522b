"""The program ``python -m tools.compare.smollm3`` and its parts."""
