"""The update of the weights.

gradients ─▶ clipping ─▶ guard ─▶ optimizer; its options: optimizer_config, mup
"""
