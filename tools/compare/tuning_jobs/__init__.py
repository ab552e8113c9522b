"""The program ``python -m tools.compare.tuning_jobs`` and its parts."""
