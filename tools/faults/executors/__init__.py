"""The program ``python -m tools.faults.executors`` and its parts."""
