"""The program ``python -m tools.compare.datatrove_scripts`` and its parts."""
