"""The program ``python -m tools.faults.training`` and its parts."""
