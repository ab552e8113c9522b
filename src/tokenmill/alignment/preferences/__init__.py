"""Learning from preferences: DPO and its variants, and reward models.

    pairs (made of a model's answers) ─┬─ reference ─▶ dpo
                                       └─ reward_model

``losses`` has the formulas of the losses.
"""
