"""The program ``python -m tools.compare.evaluation_layouts`` and its parts."""
