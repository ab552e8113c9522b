"""Learning from preferences.

pairs (made of a model's answers) ─┬─ reference ─▶ dpo; formulas: losses
└─ reward_model
"""

__all__: list[str] = []
