"""The program ``python -m tools.faults.passes`` and its parts."""
