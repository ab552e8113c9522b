"""Text generation by continuous batching over a paged KV cache.

    offline (a list of prompts) ─▶ batching (scheduler) ─▶ paged_model ─▶ next_tokens ─▶ detokenise

The modules by topic:

    requests     decoding (prompts, stopping criteria, results), sequences (the scheduler's state)
    KV cache     pages (allocator, prefix caching), paged_cache (tensors, attention), kv_cache (static rows)
    decoders     cpu_decoder (with cpu_steps and cpu_coverage), compiled_decoder; for GPUs ``inference.gpu``
    sampling     sampling (one sequence), next_tokens (all sequences of a step)
"""
