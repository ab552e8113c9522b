"""Scaling laws from small training runs.

    ladder ──► fit    runs around ``planning.scaling_rules`` ──► power laws, and a prediction for a budget

No module here imports torch before a training runs.
"""

__all__: list[str] = []
