"""The program ``python -m tools.faults.removal`` and its parts."""
