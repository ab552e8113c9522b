"""The program ``python -m tools.faults.soak`` and its parts."""
