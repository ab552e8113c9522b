"""The program ``python -m tools.compare.tool_clients`` and its parts."""
