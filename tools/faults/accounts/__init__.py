"""The program ``python -m tools.faults.accounts`` and its parts."""
