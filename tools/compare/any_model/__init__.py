"""The program ``python -m tools.compare.any_model`` and its parts."""
