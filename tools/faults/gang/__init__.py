"""The program ``python -m tools.faults.gang`` and its parts."""
