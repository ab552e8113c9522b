"""The program ``python -m tools.compare.provenance`` and its parts."""
