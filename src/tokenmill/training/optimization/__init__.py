"""The update of the weights.

gradients ─▶ clipping ─▶ guard ─▶ optimizer (AdamW) or muon; its options: optimizer_config, rules, mup
"""

__all__: list[str] = []
