"""The program ``python -m tools.faults.serving`` and its parts."""
