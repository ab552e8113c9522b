"""Text generation by continuous batching over a paged KV cache.

offline (a list of prompts) ─▶ batching (scheduler) ─▶ paged_model ─▶ next_tokens ─▶ detokenise

requests     decoding (prompts, stopping criteria, results), sequences
KV cache     pages (allocator, prefix caching), paged_cache (tensors, attention), kv_cache (as rows)
decoders     cpu_decoder (with cpu_steps and cpu_coverage), compiled_decoder; a GPU has ``inference.gpu``
sampling     sampling (one row), next_tokens (a step)
"""

__all__: list[str] = []
