"""The program ``python -m tools.compare.training_summary`` and its parts."""
