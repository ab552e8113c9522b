"""The program ``python -m tools.faults.data`` and its parts."""
