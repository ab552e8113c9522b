"""The program ``python -m tools.compare.dclm`` and its parts."""
