"""The program ``python -m tools.compare.lifecycle`` and its parts."""
