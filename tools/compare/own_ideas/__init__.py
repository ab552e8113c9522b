"""The program ``python -m tools.compare.own_ideas`` and its parts."""
