"""The size of a token, for estimates that are made without a tokenizer."""

__all__ = ["BYTES_PER_TOKEN"]

BYTES_PER_TOKEN = 4
"""Usual for English text, whose characters are a byte each, and a published model's tokenizer.

Quality buckets count their tokens with it, so another value would change the outputs of existing jobs.
"""
COMPRESSED_BYTES_PER_TOKEN = 1.5
"""Text compresses to a little over a third."""
BUDGET_BYTES_PER_TOKEN = 4.3
"""The value with which a time budget is split. It sizes the training, so job identities depend on it."""
