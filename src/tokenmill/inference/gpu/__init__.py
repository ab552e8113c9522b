"""Continuous batching on a GPU: the host copies in one array per pass, and copies out the sampled tokens.

    decoder ──▶ attention (page table, prefill chunks) ──▶ kernels.paged_flash, kernels.attention
       │   └──▶ graphs (CUDA graphs, one per bucket of batch sizes)
       ▼
    sampling (temperature, top-k, top-p, masks, draft tokens, log-probabilities)

    cache: size and allocation of the KV cache      sizes: memory of a step; imports no torch
    first_step: the comparison with plain mode      probe: its forward passes

All of it but the graphs also runs on CPU tensors, which is how it is tested without a GPU.
"""

__all__: list[str] = []
