"""The program ``python -m tools.compare.own_scripts`` and its parts."""
