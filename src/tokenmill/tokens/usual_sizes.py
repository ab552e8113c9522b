"""Typical numbers of bytes per token, for estimates that are made without a tokenizer."""

BYTES_PER_TOKEN = 4
"""Bytes per token of English text (one byte per character), with a published model's tokenizer.

Quality buckets count their tokens with it, so another value would change the outputs of existing jobs.
"""
COMPRESSED_BYTES_PER_TOKEN = 1.5
"""Bytes per token of compressed text, which is a little over a third of its original size."""
BUDGET_BYTES_PER_TOKEN = 4.3
"""Bytes per token for splitting a time budget. It sizes training runs, so job identities depend on it."""
