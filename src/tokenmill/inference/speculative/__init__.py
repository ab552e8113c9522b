"""Speculative decoding, within continuous batching.

drafts (n-grams, a draft model, medusa) ─▶ speculation (verification); medusa_training is a job
"""

__all__: list[str] = []
