"""The program ``python -m tools.faults.trackers`` and its parts."""
