"""Continuous batching on a GPU: the host copies in one array per pass, and copies out the sampled tokens.

    decoder ──▶ attention (page table, prefill chunks) ──▶ kernels.paged_flash, kernels.attention
       │   └──▶ graphs (CUDA graphs, one per bucket of batch sizes)
       ▼
    sampling (temperature, top-k, top-p, masks, draft tokens, log-probabilities)

    cache        sizes and allocates the KV cache
    sizes        estimates the memory of a step, without importing torch
    first_step   compares the fast paths with plain mode
    probe        runs the forward passes for that comparison

Everything except the CUDA graphs also runs on CPU tensors, which is how it is tested without a GPU.
"""
