"""The program ``python -m tools.faults.ranks`` and its parts."""
