"""The program ``python -m tools.compare.reward_functions`` and its parts."""
