"""The program ``python -m tools.compare.prompts`` and its parts."""
