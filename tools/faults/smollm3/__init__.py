"""The program ``python -m tools.faults.smollm3`` and its parts."""
