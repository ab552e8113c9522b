"""The program ``python -m tools.compare.verdicts`` and its parts."""
