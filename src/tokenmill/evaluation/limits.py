"""Defaults that a recipe's section shares with the evaluation job; loading a recipe must not import numpy."""

__all__: list[str] = []

MAX_REFUSED_SHARE = 0.05
"""Share of the prompts that an endpoint may refuse."""
