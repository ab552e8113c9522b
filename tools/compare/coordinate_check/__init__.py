"""The program ``python -m tools.compare.coordinate_check`` and its parts."""
