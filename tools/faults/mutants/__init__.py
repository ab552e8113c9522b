"""The program ``python -m tools.faults.mutants`` and its parts."""
