"""The program ``python -m tools.faults.batch`` and its parts."""
