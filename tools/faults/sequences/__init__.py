"""The program ``python -m tools.faults.sequences`` and its parts."""
