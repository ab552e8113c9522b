"""The program ``python -m tools.faults.documents`` and its parts."""
