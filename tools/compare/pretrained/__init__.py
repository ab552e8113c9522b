"""The program ``python -m tools.compare.pretrained`` and its parts."""
